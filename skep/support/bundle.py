"""Assembles a support bundle from every source that is available."""

from __future__ import annotations

import contextlib
import io
import os
import platform
import shutil
import tarfile
from datetime import datetime
from typing import BinaryIO

from skep import __version__, portability
from skep.client import ClientError
from skep.client.calls import Caller
from skep.discovery import layout
from skep.discovery.contexts import Target
from skep.discovery.local import processes
from skep.discovery.local.home import Home
from skep.discovery.resolve import resolve_access
from skep.domain.base import Struct
from skep.domain.messages.control import ListNodesResponse
from skep.domain.tasktext import drop_task_text
from skep.errors import OperationError, Rejected
from skep.explain.text import json_file
from skep.support import logs
from skep.support.phrases import Phrases
from skep.support.redaction import list_names, redact, redact_log_line
from skep.support.state import read_state

CALL_DEADLINE_S = 15.0
_TOOLS = ("docker", "podman", "restic", "rsync", "ssh", "glusterd")


class Bundle:
    """The content of a support bundle. It is redacted when it is written."""

    def __init__(self) -> None:
        self.state: dict[str, Struct] = {}
        self.logs: dict[str, list[str]] = {}
        self.missing: list[str] = []
        """What could not be collected, and why."""
        self._daemons: dict[str, object] = {}

    async def collect_state(self, target: Target) -> None:
        """Read the cluster's state with the caller's permissions."""
        # A process that has imported gRPC cannot fork.
        from skep.client.adapters.grpc import client_env

        try:
            addresses, identity = resolve_access(target)
            caller = Caller(addresses, client_env(identity), CALL_DEADLINE_S, reveal_tasks=False)
            try:
                self.state, missing = await read_state(caller)
            finally:
                await caller.close()
        except (ClientError, OperationError, Rejected, OSError) as error:
            missing = [f"cluster state: {error}"]
        self.missing += missing

    def collect_logs(self, target: Target | None, tail: int) -> None:
        """Read the last `tail` log lines of each daemon of a local cluster, or of this node."""
        collected: set[str] = set()
        try:
            if target is not None and target.managers is None:
                collected = self._collect_local_cluster(Home(target.cluster), tail)
            else:
                collected = self._collect_node(tail)
        except (OperationError, OSError) as error:
            self.missing.append(f"this machine's configuration: {error}")
        response = self.state.get("nodes")
        nodes = response.nodes if isinstance(response, ListNodesResponse) else ()
        if others := [node.name for node in nodes if node.name not in collected]:
            self.missing.append(
                f"logs of {', '.join(others)}: run 'sudo skep support-bundle' there"
            )

    def _collect_local_cluster(self, home: Home, tail: int) -> set[str]:
        cluster = home.load()
        states = [] if cluster is None else processes.states(home, cluster)
        for process, running in states:
            self._daemons[process.name] = {"is_running": running is not None}
            try:
                self.logs[process.name] = logs.read_file(home.log_path(process), tail)
            except OSError as error:
                self.missing.append(f"logs of {process.name}: {error}")
        return {process.node.name for process, _ in states}

    def _collect_node(self, tail: int) -> set[str]:
        paths = layout.this_machine()
        daemons = (layout.MANAGER, layout.AGENT, layout.NETPROXY)
        units = [unit for unit in daemons if paths.config_file(unit).exists()]
        for unit in units:
            self._daemons[unit] = logs.read_unit_status(unit)
            try:
                self.logs[unit] = logs.read_journal(unit, tail)
            except (OperationError, OSError) as error:
                self.missing.append(f"logs of {unit}: {error}")
        # These units run on demand, so they may never have logged anything.
        for unit in ("skep-launcher", "skep-upgrade") if units else ():
            with contextlib.suppress(OperationError, OSError):
                self.logs[unit] = logs.read_journal(unit, tail)
        return {(layout.read(paths.config_file(unit)) or {}).get("name", "") for unit in units}

    def write(self, file: BinaryIO, now: datetime) -> None:
        """Write the redacted bundle as a gzip-compressed tar archive. Raises OSError."""
        phrases = Phrases()
        phrases.names.update(list_names(tuple(self.state.values())))
        summary = {"created": now, "not_collected": self.missing, "daemons": self._daemons}
        files = {"summary.json": json_file({**summary, "machine": _describe_machine()})}
        for name, response in self.state.items():
            files[f"state/{name}.json"] = json_file(redact(drop_task_text(response), phrases))
        for name, lines in self.logs.items():
            text = "".join(f"{redact_log_line(line, phrases)}\n" for line in lines)
            files[f"logs/{name}.log"] = text.encode()
        with tarfile.open(fileobj=file, mode="w|gz") as archive:
            for name, data in sorted(files.items()):
                entry = tarfile.TarInfo(f"skep-support/{name}")
                entry.size, entry.mtime, entry.mode = len(data), int(now.timestamp()), 0o600
                archive.addfile(entry, io.BytesIO(data))


def _describe_machine() -> dict[str, object]:
    return {
        "hostname": platform.node(),
        "skep": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
        "cpus": os.cpu_count(),
        "load": portability.read_load(),
        "disks": {p: shutil.disk_usage(p)._asdict() for p in ("/", "/var/lib") if os.path.isdir(p)},
        "installed": [tool for tool in _TOOLS if shutil.which(tool)],
    }
