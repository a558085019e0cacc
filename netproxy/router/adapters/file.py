"""Writes the router's file, which holds the configuration that labels cannot express."""

from __future__ import annotations

import contextlib
import errno
import hashlib
import json
import logging
import os
import stat
from pathlib import Path

from skep.domain.ingress import APPLIED_PATH, PING
from skep.domain.system_users import ROUTER_UID
from skep.netproxy.router.core.services import certificates_file
from skep.netproxy.router.core.split import PARENT_SUFFIX, define_parents

log = logging.getLogger(__name__)

_MARKER = "skep-parents"


class RouterFile:
    """The certificates and the parents of split services (see `split`), which change separately."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._base = certificates_file(())
        self._parents = self._in_use = frozenset[str]()

    def open(self) -> None:
        """Create the file, or adopt the one that a running router uses. Raises OSError."""
        if not self._path.exists():
            # Traefik exits if this file is missing.
            _replace(self._path, self._base)
            return
        share_with_router(self._path, 0o640)
        with contextlib.suppress(ValueError, AttributeError):
            content = json.loads(self._path.read_bytes())
            http = content.pop("http", {})
            names = http.pop("services", ())
            self._parents = self._in_use = frozenset(n for n in names if n.endswith(PARENT_SUFFIX))
            http.get("routers", {}).pop(_MARKER, None)
            # Traefik rejects empty sections.
            sections = {name: section for name, section in http.items() if section}
            self._base = json.dumps(content | ({"http": sections} if sections else {})).encode()

    @property
    def applied_path(self) -> str:
        """A URL path that the router serves once it has loaded the current parents."""
        digest = hashlib.sha256(" ".join(sorted(self._parents)).encode()).hexdigest()[:16]
        return f"{APPLIED_PATH}file-{digest}"

    def set_base(self, data: bytes) -> None:
        """Replace everything but the parents with a result of `certificates_file`."""
        self._base = data
        self._write()

    def require_parents(self, parents: frozenset[str]) -> bool:
        """Define the parents of the router's next listing, and return whether any is new.

        The parents of the previous listing remain, because the router still uses them.
        """
        before = self._parents
        self._parents, self._in_use = parents | self._in_use, parents
        if self._parents != before:
            self._write()
        return not parents <= before

    def _write(self) -> None:
        data = self._base
        if self._parents:
            content = json.loads(data)
            http = content.setdefault("http", {})
            http["services"] = define_parents(self._parents)
            http.setdefault("routers", {})[_MARKER] = {
                "rule": f"Path(`{self.applied_path}`)",
                "entryPoints": [PING],
                "service": "ping@internal",
            }
            data = json.dumps(content).encode()
        try:
            if self._path.read_bytes() != data:
                _replace(self._path, data)
        except OSError as error:
            log.error("router=%s certificates=unsaved why=%r", self._path, str(error))


def share_with_router(path: Path, mode: int) -> None:
    """Set a file's mode, and grant its group permissions to the router. Raises OSError.

    The router never owns a file, so it cannot change one. If netproxy cannot use the router's
    group, the router runs as netproxy's user, and the file stays private.
    """
    try:
        os.chown(path, -1, ROUTER_UID)
    except OSError as error:
        if error.errno not in (errno.EPERM, errno.EINVAL):
            raise
        mode &= stat.S_IRWXU
    path.chmod(mode)


def _replace(path: Path, data: bytes) -> None:
    """Atomically replace a file that Traefik watches, which only the router may read."""
    temporary = path.with_suffix(".new")
    temporary.unlink(missing_ok=True)
    with open(os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(data)
    share_with_router(temporary, 0o640)
    temporary.rename(path)
