"""Images of real applications, built from Debian, conda-forge and PyPI packages."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.support import hubimages
from tests.support.images import Image, archive_of, image_of, layer_of

PYTHON = "example/wagtail-base:8"
_PYTHON_VERSION = "3.13"
_REQUIREMENTS = ("wagtail==8.1.1", "django==6.1.4", "gunicorn==27.0.1", "psycopg[binary]==3.3.11")


def build_archive() -> bytes:
    """Return a `docker load` archive with all of the images. Raises Unavailable."""
    hub = hubimages.images(with_gitea=True)
    names = ("postgres:17", "nginx:1.29", "gitea/gitea:1.25", "prom/prometheus:latest")
    images = {name: hub[name if "/" in name else f"library/{name}"] for name in names}
    return archive_of(images | {PYTHON: _python(hub["library/postgres:17"])})


def _python(debian: Image) -> Image:
    root = _install_packages()
    files = {
        f"opt/site/{path.relative_to(root)}": path.read_bytes()
        for path in root.rglob("*")
        # Translations make up half of the size.
        if path.is_file()
        and ("locale" not in path.parts or path.suffix == ".py" or "en" in path.parts)
    }
    environment = ["PATH=/usr/local/bin:/usr/bin:/bin", "PYTHONPATH=/opt/site"]
    return image_of((*debian.layers, layer_of(files)), Env=environment)


def _install_packages() -> Path:
    """Return a directory with Wagtail and its dependencies, downloading them on first use."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep-tests"
    target = cache / f"wagtail-{_PYTHON_VERSION}"
    if not (target / "wagtail").exists():
        options = ("--target", str(target), "--python-version", _PYTHON_VERSION, "--no-compile")
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--only-binary", ":all:")
        subprocess.run((*pip, *options, *_REQUIREMENTS), check=True)
    return target
