"""An image with the C library and the Python that runs the tests, built from local files."""

from __future__ import annotations

import functools
import importlib.util
import io
import os
import py_compile
import sys
import sysconfig
import tarfile
import tempfile
from collections.abc import Iterator
from pathlib import Path

from tests.support.dockerd import Dockerd, glibc_files, libraries

PYTHON = "skep-test/python:1"
# Modules that no test script imports. They make up most of the standard library's size.
_LEFT_OUT = {"site-packages", "dist-packages", "test", "tests", "idlelib", "tkinter", "lib2to3"}
_LEFT_OUT |= {"ensurepip", "pydoc_data", "turtledemo", "__pycache__", "distutils"}
_PROGRAMS = ("/usr/bin/test",)
# The image lacks the symbolic links through which a version manager reaches an installation.
_LIBRARY = os.path.realpath(sysconfig.get_path("stdlib"))


def make_python_image(docker: Dockerd, name: str = PYTHON, *changes: str) -> None:
    """Build the image in an engine. `changes` are additional Dockerfile instructions."""
    docker.make_image(name, python_files(), 'CMD ["python3"]', "ENV PATH=/usr/bin:/bin", *changes)


@functools.cache
def python_files() -> bytes:
    """Return the image as a tar archive: the C library, a shell, and `python3` on the PATH."""
    out = io.BytesIO(glibc_files())
    interpreter = os.path.realpath(sys.executable)
    with tarfile.open(fileobj=out, mode="a") as tar:
        paths = {interpreter, *_PROGRAMS}
        for directory, names, files in os.walk(_LIBRARY):
            names[:] = [name for name in names if name not in _LEFT_OUT]
            paths |= {f"{directory}/{name}" for name in files if name.endswith((".py", ".so"))}
        binaries = [path for path in paths if not path.endswith(".py")]
        paths |= {library for path in binaries for library in libraries(path)}
        existing = set(tar.getnames())
        for path in sorted(paths):
            if path.lstrip("/") not in existing:
                tar.add(os.path.realpath(path), path.lstrip("/"))
        for path, compiled in _compiled():
            tar.add(compiled, path.lstrip("/"))
        link = tarfile.TarInfo("usr/bin/python3")
        link.type, link.linkname = tarfile.SYMTYPE, interpreter
        tar.addfile(link)
    return out.getvalue()


def _compiled() -> Iterator[tuple[str, str]]:
    """Compile the standard library modules in use, and yield (cache path, compiled file) pairs.

    Otherwise each container would compile its imports, which takes longer than its actual work.
    """
    modules = tuple(sys.modules.values())
    files = {os.path.realpath(str(getattr(module, "__file__", None))) for module in modules}
    sources = (file for file in files if file.startswith(f"{_LIBRARY}/") and file.endswith(".py"))
    with tempfile.TemporaryDirectory() as directory:
        compiled = str(Path(directory, "module.pyc"))
        for file in sorted(sources):
            if "-packages/" not in file:
                mode = py_compile.PycInvalidationMode.UNCHECKED_HASH
                py_compile.compile(file, compiled, doraise=True, invalidation_mode=mode)
                yield importlib.util.cache_from_source(file), compiled
