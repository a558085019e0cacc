"""Finds a Traefik binary for tests, preferring conda-forge's build."""

from __future__ import annotations

import contextlib
import subprocess
import sys
from pathlib import Path

from tests.support import conda
from tests.support.suite import Unavailable

VERSION = "3.7.1"


def find_traefik() -> str:
    """Return conda-forge's build if it is cached, or else the copy that `make setup` installs.

    Tests in CI use this, because CI has no time for the download.
    """
    cached = conda.prefix_of("traefik", VERSION) / "bin/traefik"
    return str(cached if cached.exists() else Path(sys.executable).with_name("traefik"))


def install_traefik() -> str:
    """Download conda-forge's build if possible, and return the result of `find_traefik`."""
    with contextlib.suppress(Unavailable, subprocess.CalledProcessError):
        conda.install("traefik", VERSION)
    return find_traefik()
