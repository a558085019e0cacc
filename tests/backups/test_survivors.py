"""Only the manager is lost. Its workers rejoin a restored cluster, and bring their data."""

from __future__ import annotations

import re
import shlex
from pathlib import Path
from typing import Any

from tests.backups.recovery import WITHIN_S, deploy, run_in
from tests.support.local_cluster import eventually, is_alive
from tests.support.machines import DirectoryMachine, join, machines, nodes
from tests.support.s3 import s3_server

DATA = "/srv/data/file"
NAMES = ("db", "notes", "app")


def writer(source: str, release: str = "v1", **keys: Any) -> dict[str, Any]:
    command = ["sh", "-c", f"echo {release} >> /srv/data/starts; exec sleep infinity"]
    return {"command": command, "volumes": [f"{source}:/srv/data"], **keys}


def rejoin(manager: DirectoryMachine, worker: DirectoryMachine) -> None:
    worker.stop()
    assert "volumes of processes" in worker.run("leave", "--force").stderr
    join(manager, worker, "worker")


def test_surviving_copies_win_over_their_backups(tmp_path: Path) -> None:
    with s3_server(tmp_path) as s3, machines(tmp_path, 4) as (old, first, second, new):
        for manager in (old, new):
            manager.environ.update(s3.manager.environ)
        old.init()
        old.start()
        eventually(lambda: nodes(old) == {old.name: "ready"}, WITHIN_S, "the manager")
        old.skep("node", "update", "--availability", "drain", old.name)
        join(old, first, "worker")
        deploy(old, tmp_path, "gone", gone=writer("gone") | {"x-backup": False})
        deploy(old, tmp_path, "db", db=writer("db"))
        deploy(old, tmp_path, "notes", notes=writer("notes") | {"x-backup": False})
        run_in(old, "gone", "true")
        old.skep("stack", "rm", "gone")
        join(old, second, "worker")
        on_second = {"placement": {"constraints": [f"node.hostname=={second.name}"]}}
        deploy(old, tmp_path, "app", app=writer("app", deploy=on_second))
        for name in NAMES:
            run_in(old, name, f"echo saved > {DATA}")
        old.skep("backup", "destination", "set", "offsite", s3.url(), "--shared-credentials")
        old.skep("backup", "policy", "--schedule=0 0 1 1 *", "--destination=offsite")
        (tmp_path / "key").write_text(old.skep("backup", "key"))
        old.skep("backup", "run", within_s=WITHIN_S)
        deploy(old, tmp_path, "app", app=writer("app", "v2", deploy=on_second))
        starts = ("exec", "app_app", "--", "cat", "/srv/data/starts")
        eventually(lambda: "v2" in old.run(*starts).stdout, WITHIN_S, "the update")
        for name in NAMES:
            run_in(old, name, f"echo newer > {DATA}")
        pids = [row["pid"] for row in old.rows("service", "ps", "db_db") if row["pid"]]
        old.stop()

        flags = ("--name", old.name, "--advertise-addr", new.address, "--restore", s3.url())
        new.skep("init", *flags, f"--key-file={tmp_path / 'key'}", within_s=WITHIN_S)
        new.start()
        eventually(lambda: nodes(new) == {old.name: "ready"}, WITHIN_S, "the new manager")
        first.name = "renamed"
        rejoin(new, first)
        assert pids
        assert not any(map(is_alive, pids))
        # As many nodes are active as before, but one machine is still missing.
        eventually(lambda: "to rejoin" in new.skep("operation", "ls"), WITHIN_S, "the wait")
        rejoin(new, second)

        asking = new.run("cluster", "restore", within_s=WITHIN_S)
        assert asking.returncode == 1, asking.stderr
        assert "last written by a release of app_app" in asking.stderr
        (command,) = re.findall(r"'skep (volume recover \S+ --existing)'", asking.stderr)
        deploy(new, tmp_path, "app", app=writer("app", "v2", deploy=on_second))
        new.skep(*shlex.split(command))
        assert "has been restored" in new.skep("cluster", "restore", within_s=WITHIN_S)
        for name in NAMES:
            assert run_in(new, name, f"cat {DATA}") == "newer"
        assert run_in(new, "app", "cat /srv/data/starts").split() == ["v1", "v2", "v2"]
        assert not any(row["kind"] == "restore" for row in new.rows("operation", "ls", "--all"))
        for machine in (first, second):
            machine.stop()
            machine.skep("leave", "--force")
