"""Provides the project paths of a stack file from the files that were uploaded with it."""

from __future__ import annotations

import posixpath
import stat
from collections.abc import Mapping

from skep.domain import bundles, shipping
from skep.domain.checks.project import is_project_path
from skep.domain.project import below, contains, lineage
from skep.domain.spec.storage import LocalPath
from skep.stackfile.project import ScanRequest, scan_nothing

_FILE, _DIRECTORY = stat.S_IFREG | 0o644, stat.S_IFDIR | 0o755


def scan_uploads(files: Mapping[str, bytes], request: ScanRequest) -> LocalPath:
    """Describe a project path, given the uploaded files by their relative paths.

    Browsers omit the directory of a selected file, so a file also matches by its base name. Uploads
    have no permissions, so a file is executable if it starts with "#!". The project directory
    itself is never complete.
    """
    path = request.path
    inside = {
        below(path, name): data
        for name, data in files.items()
        if path != "." and is_project_path(name) and contains(path, name)
    }
    if "" in inside or (not inside and posixpath.basename(path) in files):
        data = inside[""] if inside else files[posixpath.basename(path)]
        return shipping.describe(path, [_build_file("", data)])
    if not inside:
        return scan_nothing(request)
    entries = {name: _build_file(name, data) for name, data in inside.items()}
    for parent in {parent for name in inside for parent in list(lineage(name))[1:]}:
        name = "" if parent == "." else parent
        entries[name] = bundles.Entry(path=name.encode(), mode=_DIRECTORY)
    names = sorted(entries, key=lambda name: name.encode().split(b"/"))
    return shipping.describe(path, [entries[name] for name in names])


def _build_file(name: str, data: bytes) -> bundles.Entry:
    mode = _FILE | (0o111 if data.startswith(b"#!") else 0)
    return bundles.Entry(path=name.encode(), mode=mode, data=data)
