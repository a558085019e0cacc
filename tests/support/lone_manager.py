"""A single-manager cluster, started the same way as on a real machine."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from skep.client import sync
from skep.domain.identity import Role
from tests.support.identities import Identities
from tests.support.loopback import own_host


def write_config(directory: Path, **fields: object) -> Path:
    """Create the identities and manager.json in a directory, and return the file's path."""
    path = directory / "manager.json"
    identities = Identities(directory / "identities")
    identities.make(Role.ADMIN, "admin")
    config = {
        "name": "m1",
        "node_id": "n1",
        "cluster_id": "c1",
        "is_local": True,
        "raft_id": 1,
        "control": f"{own_host()}:7410",
        "raft": f"{own_host()}:7411",
        "metrics": f"{own_host()}:7413",
        "peers": {},
        "data_dir": str(directory / "raft"),
        "identity": str(identities.bootstrap_manager("n1")),
        "block": 200,
    }
    path.write_text(json.dumps(config | fields))
    return path


def command(config: Path) -> list[str]:
    """Return the manager's command line."""
    return [sys.executable, "-m", "skep.manager.main", "--config", str(config)]


@contextmanager
def lone_manager(config: Path) -> Iterator[sync.Cluster]:
    """Run the manager for the duration of the context, and yield a client for it."""
    admin = str(config.parent / "identities/admin-admin")
    with subprocess.Popen(command(config), stderr=subprocess.DEVNULL) as manager:
        try:
            with sync.connect([f"{own_host()}:7410"], identity=admin) as sdk:
                yield sdk
        finally:
            manager.terminate()
