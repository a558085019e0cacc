"""The privileges of the ingress router's process."""

from __future__ import annotations

import os
import shutil
import stat
from pathlib import Path

from skep.domain.base import lookup, replace
from skep.domain.system_users import ROUTER_UID
from skep.worker.engine.process.adapters.users import is_mapped
from skep.worker.engine.process.core.records import ExposedPath, TaskRecord, UserIds


def confine_router(record: TaskRecord) -> TaskRecord:
    """Return the record with the router's user and only capability, if the agent is root.

    The executable and, in a local cluster, the router's directory may be below a private directory
    such as /root. The router then sees only these two paths in that directory.
    """
    if os.geteuid() != 0:
        return record
    record = replace(record, user=UserIds(uid=0, gid=0), capabilities=("net_bind_service",))
    if not is_mapped(ROUTER_UID):
        return record
    needed = (record.working_dir, shutil.which(record.argv[0], path=lookup(record.env, "PATH")))
    paths = {form(path) for path in needed if path for form in (os.path.abspath, os.path.realpath)}
    exposed = (
        ExposedPath(path=path, hidden=hidden, is_directory=os.path.isdir(path))
        for path in sorted(paths)
        if (hidden := _find_private_ancestor(Path(path)))
    )
    return replace(record, user=UserIds(uid=ROUTER_UID, gid=ROUTER_UID), exposed=tuple(exposed))


def _find_private_ancestor(path: Path) -> str:
    """Return the topmost directory that other users cannot enter, up to the first symbolic link."""
    for directory in reversed(path.parents[:-1]):
        mode = directory.lstat().st_mode
        if not stat.S_ISDIR(mode):
            break
        if not mode & stat.S_IXOTH:
            return str(directory)
    return ""
