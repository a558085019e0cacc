"""`skep cluster export`, and reading the backup files that it writes."""

from __future__ import annotations

import os
import sys
from datetime import datetime

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.cluster import ClusterExportOptions
from skep.cli.terminal import output, passphrase
from skep.cli.terminal.streams import STDIO, open_atomic
from skep.client import Cluster
from skep.client.backupfile import read_backup
from skep.domain.base import SECOND_NS
from skep.domain.messages.managers import BackupHeader
from skep.errors import Fatal, Rejected
from skep.explain.text import pluralize
from skep.manager.database.store.core.command import Database
from skep.manager.database.store.core.snapshot import Loader
from skep.manager.database.store.core.tables import TABLES

# An election can interrupt a backup, but repeated elections indicate a problem.
ATTEMPTS = 3
# Internal tables that are not shown to users.
INTERNAL = ("cluster", "unlock_key", "request", "storage_pool")


def create(options: ClusterExportOptions) -> None:
    """Save the cluster's database to a file."""
    if options.unencrypted and options.key_file is not None:
        raise Failure("--key-file and --unencrypted cannot be used together", Exit.USAGE)
    secret = "" if options.unencrypted else _new_passphrase(options.key_file)
    if options.file != STDIO and os.path.lexists(options.file) and not options.overwrite:
        raise Failure(
            f"{options.file} already exists; choose another file or use --overwrite", Exit.REFUSED
        )

    async def script(cluster: Cluster) -> None:
        for attempt in range(1, ATTEMPTS + 1):
            try:
                with open_atomic(options.file) as file:
                    async for data in cluster.backup(passphrase=secret):
                        file.write(data)
                return
            except client.Unavailable:
                # Data that was already written to stdout cannot be rewritten.
                if attempt == ATTEMPTS or options.file == STDIO:
                    raise

    session.run(options, script)
    if options.unencrypted:
        output.note("skep: note: the file contains all of the cluster's secrets")


def _new_passphrase(path: str | None) -> str:
    if path is None and not sys.stdin.isatty():
        raise Failure(
            "cannot prompt for a passphrase without a terminal; backups contain all secrets and "
            "are encrypted by default: use --key-file or --unencrypted",
            Exit.USAGE,
        )
    return passphrase.read_new(path)


def verify(path: str, key_file: str | None) -> None:
    """Verify a backup and summarize its contents."""
    head, database = load(path, key_file)
    taken = datetime.fromtimestamp(head.wall_ns / SECOND_NS).astimezone()
    print(f"{path}: backup is valid")
    print(f"  cluster  {head.cluster_id}")
    print(f"  created  {taken:%Y-%m-%d %H:%M:%S %z}, at version {head.version}")
    print(f"  release  {head.release}")
    print(f"  objects  {summarize_contents(database)}")


def summarize_contents(database: Database) -> str:
    """Summarize the database's object counts by kind."""
    counts = {name: database.tables.count(kind) for name, kind in TABLES.items()}
    parts = [pluralize(n, name) for name, n in counts.items() if n and name not in INTERNAL]
    return ", ".join(parts) or "nothing"


def load(path: str, key_file: str | None) -> tuple[BackupHeader, Database]:
    """Read and verify a whole backup, and return its header and database. Raises Failure."""
    loader = Loader()
    head = None
    with open(path, "rb") as file:
        try:
            for part in read_backup(file.read, lambda: passphrase.read_existing(key_file)):
                head = part.head or head
                if part.chunk:
                    loader.add(part.chunk)
        except (Rejected, Fatal) as error:
            raise Failure(f"{path}: {error}", Exit.USAGE) from None
    assert head is not None
    return head, loader.finish(head.version)
