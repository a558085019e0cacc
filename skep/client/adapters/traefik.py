"""Finds Traefik for a cluster that runs on this machine."""

from __future__ import annotations

import shutil
import sys
from pathlib import Path


def find_local_traefik() -> str | None:
    """Return the path of the Traefik binary on this machine, or None if it is not installed."""
    return shutil.which("traefik") or shutil.which("traefik", path=Path(sys.executable).parent)
