"""Images of this machine's PostgreSQL, and a client that records acknowledged commits.

The client does not depend on Skep's routing. It finds every server among this machine's processes
and writes to all of them, including one on a disconnected node or a second one on the same files.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import subprocess
import threading
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from tests.support.dockerd import busybox_files, libraries
from tests.support.images import archive_of, image_of, layer_of

IMAGE = "example/postgres:1"
IMAGE_WITH_VOLUME = "example/postgres-volume:1"
IMAGE_VOLUME = "/var/lib/postgresql/data"
# Far shorter than a server's start, so that no overlap goes unnoticed.
PERIOD_S = 0.2
QUERY_DEADLINE_S = 60.0
# Like the official image, it initializes a directory that is empty.
_ENTRYPOINT = """#!/bin/sh -e
mkdir -p "$PGDATA"
chown postgres "$PGDATA" "$PGDATA/.."
[ -e "$PGDATA/PG_VERSION" ] || su postgres -c "$BIN/initdb --auth=trust --no-sync $INITDB"
OPTIONS="-h 0.0.0.0 -k /tmp -c shared_buffers=8MB -c cluster_name=$DATABASE"
exec su postgres -c "exec $BIN/postgres $OPTIONS"
"""


def find_installation() -> Path | None:
    """Return the directory of Debian's PostgreSQL server, or None if none is installed."""
    servers = sorted(Path("/usr/lib/postgresql").glob("*/bin/postgres"))
    return servers[-1].parent.parent if servers else None


def build_images(installation: Path) -> bytes:
    """Return an archive for `docker load` with `IMAGE` and `IMAGE_WITH_VOLUME`."""
    names = ("postgres", "initdb", "pg_isready", "pg_dump", "psql")
    programs = [installation / "bin" / name for name in names]
    programs += [installation / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")]
    paths = {*programs, *(Path(path) for binary in programs for path in libraries(str(binary)))}
    share = Path("/usr/share/postgresql") / installation.name
    paths.update(path for path in share.rglob("*") if path.is_file() and "man" not in path.parts)
    paths.add(Path("/usr/share/zoneinfo/UTC"))
    files = {str(path)[1:]: path.read_bytes() for path in sorted(paths)}
    files["etc/passwd"] = b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/:/bin/sh\n"
    files["etc/group"] = b"root:x:0:\npostgres:x:999:\n"
    files["entrypoint"] = _ENTRYPOINT.encode()
    layers = (busybox_files(), layer_of(files))
    environment = [f"PATH=/bin:{installation}/bin", f"BIN={installation}/bin", "TZ=UTC"]
    # Small WAL segments keep backups and copies fast.
    environment.append("INITDB=--no-locale --wal-segsize=1")
    config = {"Cmd": ["/entrypoint"], "Env": environment, "StopSignal": "SIGINT"}
    return archive_of(
        {
            IMAGE: image_of(layers, "amd64", **config),
            IMAGE_WITH_VOLUME: image_of(layers, "amd64", **config, Volumes={IMAGE_VOLUME: {}}),
        }
    )


@dataclass(frozen=True)
class Server:
    """A running postmaster, by its process ID outside all containers."""

    database: str
    pid: int


class Client:
    """Writes to all servers whose `DATABASE` variable is `prefix` followed by a database's name."""

    def __init__(self, installation: Path, prefix: str) -> None:
        self.prefix = prefix
        self.total = 0
        """The number of commits that were ever acknowledged."""
        self.forgotten = 0
        """The number of acknowledged commits that were discarded by restoring a backup."""
        self.overlaps: set[str] = set()
        """The databases that had two servers at the same time."""
        self._psql = str(installation / "bin/psql")
        self._acknowledged: defaultdict[str, set[int]] = defaultdict(set)
        self._by_server: defaultdict[Server, set[int]] = defaultdict(set)
        self._numbers = itertools.count()
        self._lock = threading.Lock()
        self._stopped = threading.Event()

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Write in the background during the block."""
        watcher = threading.Thread(target=self._watch)
        watcher.start()
        try:
            yield
        finally:
            self._stopped.set()
            watcher.join()

    def acknowledged(self, database: str) -> set[int]:
        """Return the rows that a database must have."""
        with self._lock:
            return set(self._acknowledged[database])

    def acknowledged_by(self, server: Server) -> set[int]:
        """Return the rows that one server has committed."""
        with self._lock:
            return set(self._by_server[server])

    def forget(self, database: str, rows: set[int]) -> None:
        """Stop expecting rows that were discarded by restoring a backup."""
        with self._lock:
            self._acknowledged[database] -= rows
            self.forgotten += len(rows)

    def servers(self, database: str = "") -> list[Server]:
        """Return the running servers of one database, or of all."""
        marker = f"cluster_name={self.prefix}"
        servers = []
        for pid in filter(str.isdecimal, os.listdir("/proc")):
            with contextlib.suppress(OSError):
                last = Path(f"/proc/{pid}/cmdline").read_text().rstrip("\0").rpartition("\0")[2]
                if last.startswith(marker) and not _is_backend(pid):
                    servers.append(Server(last.removeprefix(marker), int(pid)))
        return [server for server in servers if database in ("", server.database)]

    def read(self, server: Server) -> set[int] | None:
        """Return the rows that a server has, or None if it does not respond."""
        command = (*self._connect(server), "--command", "SELECT id FROM commits")
        result = subprocess.run(command, capture_output=True, timeout=QUERY_DEADLINE_S, check=False)
        return None if result.returncode else set(map(int, result.stdout.split()))

    def _connect(self, server: Server) -> tuple[str, ...]:
        address = ("--host", f"/proc/{server.pid}/root/tmp", "--username", "postgres")
        return (self._psql, "-XqAt", "--set", "ON_ERROR_STOP=1", *address)

    def _watch(self) -> None:
        writers: dict[Server, threading.Thread] = {}
        while not self._stopped.wait(PERIOD_S):
            servers = self.servers()
            for first, second in itertools.combinations(servers, 2):
                if first.database == second.database and Path(f"/proc/{first.pid}/root").exists():
                    self.overlaps.add(first.database)
            for server in servers:
                if server not in writers or not writers[server].is_alive():
                    writers[server] = threading.Thread(target=self._write, args=(server,))
                    writers[server].start()
        for writer in writers.values():
            writer.join()

    def _write(self, server: Server) -> None:
        """Insert rows until the connection ends. psql echoes only after a successful commit."""
        pipe = subprocess.PIPE
        with (
            contextlib.suppress(BrokenPipeError),
            subprocess.Popen(
                self._connect(server), stdin=pipe, stdout=pipe, stderr=subprocess.DEVNULL, bufsize=0
            ) as psql,
        ):
            assert psql.stdin is not None
            assert psql.stdout is not None
            psql.stdin.write(b"CREATE TABLE IF NOT EXISTS commits (id bigint);\n")
            while not self._stopped.wait(PERIOD_S / 2):
                row = next(self._numbers)
                psql.stdin.write(b"INSERT INTO commits VALUES (%d);\n\\echo committed\n" % row)
                if psql.stdout.readline() != b"committed\n":
                    return
                with self._lock:
                    self._acknowledged[server.database].add(row)
                    self._by_server[server].add(row)
                    self.total += 1


def _is_backend(pid: str) -> bool:
    """Return whether a process is a server's child, which initially has the same command line."""
    parent = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1]
    return Path(f"/proc/{parent}/comm").read_text() == "postgres\n"
