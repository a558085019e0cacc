"""Installs Docker API clients from their official packages.

Installations are cached in the user's cache directory. Each caller pins the version of the client
that it needs.
"""

from __future__ import annotations

import fcntl
import hashlib
import importlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from tests.support.suite import Unavailable, suite_root, versions

INSTALL_TIMEOUT_S = 600.0
_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")


def install_debian_program(suite: str, package: str, program: str) -> tuple[tuple[str, ...], str]:
    """Install a program from a Debian release.

    Returns:
        The command line that runs it with that release's libraries, and the package version.

    Raises:
        Unavailable: The package cannot be downloaded.
    """
    root = suite_root(suite, [package])
    libraries = next((root / "usr/lib").glob("*/libc.so.6")).parent
    loader = next(libraries.glob("ld-linux*"))
    command = (str(loader), "--library-path", str(libraries), str(root / "usr/bin" / program))
    return command, versions(root)[package]


def install_python_packages(*requirements: str) -> Path:
    """Install packages in a virtual environment and return its `bin`. Raises Unavailable."""

    def install(directory: Path) -> None:
        uv = Path(sys.executable).parent / "uv"
        trusted = ("--system-certs",) if _CERTIFICATES.exists() else ()
        _run(str(uv), "venv", "--quiet", "--python", sys.executable, str(directory))
        python = ("--python", str(directory / "bin/python"))
        try:
            _run(str(uv), "pip", "install", "--quiet", *trusted, *python, *requirements)
        except Unavailable:
            # Fall back to pip, which may be configured with a different index.
            _run(sys.executable, "-m", "pip", *python, "install", "--quiet", *requirements)

    return _install_cached("python", requirements, install) / "bin"


def load(module: str, *requirements: str) -> Any:
    """Install packages and import one of their modules into this process. Raises Unavailable."""
    (packages,) = (install_python_packages(*requirements).parent / "lib").glob("*/site-packages")
    if str(packages) not in sys.path:
        # Append, so that packages in Skep's environment take precedence.
        sys.path.append(str(packages))
        importlib.invalidate_caches()
    return importlib.import_module(module)


def install_node_packages(*requirements: str) -> Path:
    """Install npm packages and return their prefix directory. Raises Unavailable."""
    if shutil.which("npm") is None:
        raise Unavailable("requires npm and Node.js")

    def install(directory: Path) -> None:
        quiet = ("--no-audit", "--no-fund", "--silent")
        _run("npm", "install", "--prefix", str(directory), *quiet, *requirements)

    return _install_cached("node", requirements, install)


def _install_cached(
    kind: str, requirements: Sequence[str], install: Callable[[Path], None]
) -> Path:
    """Return the directory of a cached installation, creating it on first use.

    Installed scripts embed the directory's path, so it cannot be built elsewhere and renamed. A
    marker file shows that the installation is complete.
    """
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    cache.mkdir(parents=True, exist_ok=True)
    name = f"{kind}-{hashlib.sha256(' '.join(sorted(requirements)).encode()).hexdigest()[:12]}"
    directory, marker = cache / name, cache / name / "complete"
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not marker.exists():
            shutil.rmtree(directory, ignore_errors=True)
            directory.mkdir()
            install(directory)
            marker.write_text(" ".join(requirements))
    return directory


def _run(*command: str) -> None:
    result = subprocess.run(
        command, capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False
    )
    if result.returncode != 0:
        last_lines = (result.stderr or result.stdout).strip().splitlines()[-3:]
        raise Unavailable(f"failed to install packages: {' '.join(last_lines)}")
