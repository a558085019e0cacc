"""Provides conda-forge's build of Traefik."""

from __future__ import annotations

from tests.support import conda

VERSION = "3.7.1"


def install_traefik() -> str:
    """Return the path of the Traefik binary, downloading it on first use.

    Raises:
        Unavailable: micromamba is not installed.
    """
    return str(conda.install("traefik", VERSION) / "bin/traefik")
