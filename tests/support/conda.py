"""Downloads test dependencies from conda-forge into the user's cache directory."""

from __future__ import annotations

import fcntl
import os
import shutil
import subprocess
from pathlib import Path

from tests.support.suite import Unavailable


def prefix_of(package: str, version: str) -> Path:
    """Return the directory in which `install` caches a package."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    return cache / f"conda-{package}-{version}"


def install(package: str, version: str, executable: str = "") -> Path:
    """Return the prefix of a package, downloading it on first use.

    Raises:
        Unavailable: micromamba is not installed.
    """
    prefix = prefix_of(package, version)
    cache = prefix.parent
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{prefix.name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (prefix / "bin" / (executable or package)).exists():
            if shutil.which("micromamba") is None:
                raise Unavailable(f"requires micromamba to download {package}")
            command = ("micromamba", "create", "--yes", "--quiet", "--prefix", prefix)
            source = ("--channel", "conda-forge", f"{package}={version}")
            subprocess.run((*command, *source), check=True)
    return prefix
