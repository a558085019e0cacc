"""Restores, deploys and backups are rejected or fail, and each message's advice is followed."""

from __future__ import annotations

import json
import os
import re
import shlex
from pathlib import Path

from skep.domain.rows.operations import OperationPhase
from tests.backups.conftest import MakeCluster
from tests.backups.remedies import FILE, WITHIN_S, Stack, find_command, read_archive, writer
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import S3Server

DUMP = {"dump": f"cat {FILE}", "restore": f"cat > {FILE}"}
# A service is not healthy while it has the data "slow".
SLOW = {"test": f"! grep -qs slow {FILE}", "interval": "1s", "retries": 1000}


def read_files(stack: Stack, volume: str) -> dict[str, str]:
    """Return the files in the only copy of a volume."""
    [root] = stack.cluster.home.glob(f"default/nodes/*/volumes/{volume}")
    paths = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_text().strip() for path in paths}


def start_slow_restore(stack: Stack, name: str) -> str:
    """Replace the data "current" with a backup, and return the ID of the unfinished restore."""
    stack.shell(name, f"echo slow > {FILE}")
    stack.skep("backup", "run", volume := f"{stack.name}_{name}")
    stack.shell(name, f"echo current > {FILE}")
    operation_id = stack.cluster.sdk.restores.start(volume).id
    operations = stack.cluster.sdk.operations
    eventually(lambda: operations.get(operation_id).phase is OperationPhase.STARTING, WITHIN_S)
    return operation_id


def test_a_dump_that_would_delete_other_files_goes_to_a_new_volume(cluster: LocalCluster) -> None:
    stack, db = Stack(cluster, "lone"), writer("data", x_backup=DUMP)
    stack.deploy({"db": db}, volumes={"data": {}})
    stack.shell("db", f"echo saved > {FILE}")
    stack.skep("backup", "run", "lone")
    stack.deploy({"db": db, "web": writer("data")}, volumes={"data": {}})
    stack.shell("web", f"echo current > {FILE}; echo photo > /srv/data/upload")
    restore = ("backup", "restore", "lone_data", "-y")
    stack.skep(*restore, *stack.fail(*restore).rpartition(", add ")[2].split())
    assert read_files(stack, "lone_data") == {"file": "current", "upload": "photo"}
    assert read_files(stack, "lone_data-restored") == {"file": "saved"}


def test_a_canceled_restore_can_be_brought_back(cluster: LocalCluster) -> None:
    stack = Stack(cluster, "undo")
    stack.deploy({"db": writer("db", healthcheck=SLOW)})
    operation_id = start_slow_restore(stack, "db")
    duplicate = stack.fail("backup", "restore", "undo_db", "-y")
    stack.follow(duplicate, "operation cancel")
    assert stack.read("db") == "current"
    outcome = stack.fail("operation", "wait", operation_id)
    stack.skep("stop", "-p", "undo")
    stack.follow(outcome, "backup restore", "-y")
    assert read_files(stack, "undo_db") == {"file": "slow"}


def test_a_preview_gets_the_name_of_a_removed_stack(cluster: LocalCluster) -> None:
    old, stack = Stack(cluster, "site-pr"), Stack(cluster, "site")
    old.deploy({"db": writer("db", "w1")})
    old.shell("db", f"echo old > {FILE}")
    old.skep("stack", "rm", old.name)
    stack.deploy({"db": writer("db", "w1")})
    message = stack.fail(*stack.deploy_command, "--preview", "pr")
    assert read_files(old, "site-pr_db") == {"file": "old"}
    stack.follow(message, "volume rm", "-f")
    stack.skep(*stack.deploy_command, "--preview", "pr")
    assert read_files(old, "site-pr_db") == {}


def test_members_keep_or_discard_a_shared_volume(cluster: LocalCluster, tmp_path: Path) -> None:
    volumes, archive = {"db": {"driver": "shared"}}, {"data.tar": tmp_path / "data.tar"}
    for name, content in (("keep", "saved"), ("discard", "")):
        stack = Stack(cluster, name)
        stack.deploy({"db": writer("db")}, volumes=volumes)
        stack.shell("db", f"echo saved > {FILE}")
        stack.declare({"db": writer("db", x_members=True)}, volumes=volumes)
        advice = stack.fail(*stack.deploy_command)
        for command in re.findall("'(skep (?:service|volume) .*?)'", advice) if content else ():
            stack.follow(command, "", *["-f"] * ("volume rm" in command), **archive)
        stack.skep(*stack.deploy_command, *([] if content else ["--accept-new-storage"]))
        assert stack.read("db") == content


def test_interrupted_restores(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, archive = make_cluster(), tmp_path / "archive"
    stack, names = Stack(cluster, "cut"), ("accepted", "imported")
    tasks = cluster.sdk.tasks
    stack.deploy({name: writer(name, "w1", healthcheck=SLOW) for name in names})
    stack.shell("imported", f"echo exported > {FILE}")
    stack.skep("volume", "export", "cut_imported", str(archive))
    operation_ids = [start_slow_restore(stack, name) for name in names]
    cluster.kill("w1")
    eventually(lambda: cluster.workers()[0]["status"] == "down", WITHIN_S)
    for operation_id in operation_ids:
        stack.skep("operation", "cancel", "--force", operation_id)
    cluster.start("w1")
    eventually(lambda: all(row.is_terminal for row in tasks.list(node="w1", all=True)), WITHIN_S)

    # The accepted files never pass the health check, which the command would wait for.
    stack.follow(stack.why("accepted", "was interrupted"), "volume recover", "--detach")
    assert read_files(stack, "cut_accepted") == {"file": "slow"}
    output = stack.follow(stack.why("imported", "was interrupted"), "volume import", FILE=archive)
    assert stack.read("imported") == "exported"

    selection = find_command(output, "volume export", FILE=archive)[-2:]
    rejection = stack.fail("backup", "restore", "cut_imported", "-y", *selection)
    stack.follow(rejection, "volume export", "--overwrite", FILE=archive)
    assert read_archive(archive) == b"slow"


def test_backups_are_set_up_and_get_more_space(make_cluster: MakeCluster, s3: S3Server) -> None:
    cluster = make_cluster()
    cluster.environ.update(s3.manager.environ)
    stack = Stack(cluster, "shop")
    stack.deploy({"db": writer("db", "w1")})
    (file := stack.directory("db", "w1") / "file").write_bytes(content := os.urandom(3 << 20))
    stack.skep("backup", "destination", "set", "nodes", "--limit=1M")
    hints = stack.follow(stack.fail("backup", "key"), "backup policy")
    stack.skep("backup", "policy", "--schedule=0 0 29 2 *")
    stack.follow(stack.fail(*find_command(hints, "backup run")), "destination set", SIZE="1G")
    stack.follow(hints, "backup run")

    def check_backup() -> None:
        file.write_bytes(b"changed")
        stack.skep("backup", "restore", "shop_db", "-y")
        assert file.read_bytes() == content

    check_backup()
    flags = ("--shared-credentials", "--stack=other")
    stack.follow(hints, "destination set", "offsite", s3.url(), *flags)
    stack.declare({"db": writer("db", "w1", x_backup={"destination": "offsite"})})
    stack.follow(stack.fail(*stack.deploy_command), "destination set", PATTERN="shop")
    stack.skep(*stack.deploy_command)
    stack.skep("backup", "run", "shop")
    cluster.kill("w2")
    check_backup()


def test_the_checklist_leads_to_backups_that_restore(
    make_cluster: MakeCluster, s3: S3Server
) -> None:
    cluster = make_cluster()
    cluster.environ.update(s3.manager.environ)
    stack = Stack(cluster, "shop")
    stack.deploy({"db": writer("db", "w1")})
    (file := stack.directory("db", "w1") / "file").write_text("orders")

    def read_item() -> dict[str, str]:
        items = json.loads(cluster.skep("cluster", "status", "--format=json"))["checklist"]
        return dict(next(item for item in items if item["topic"] == "backups"))

    def follow(prefix: str) -> None:
        item = read_item()
        assert item["result"] == "failed"
        assert item["command"].startswith(prefix), item
        stack.skep(*shlex.split(item["command"].replace("NAME", "offsite"))[1:])

    follow("skep backup policy --schedule")
    stack.skep("backup", "policy", "--schedule=0 0 29 2 *")
    follow("skep backup run")
    stack.skep("backup", "destination", "set", "offsite", s3.url(), "--shared-credentials")
    follow("skep backup policy --destination")
    follow("skep backup run")
    follow("skep backup key --confirm")
    follow("skep backup verify")
    assert read_item()["result"] == "passed"

    file.write_text("changed")
    cluster.kill("w2")
    stack.skep("backup", "restore", "shop_db", "-y")
    assert file.read_text() == "orders"
