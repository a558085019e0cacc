"""Nodes and whole clusters are removed, and the advice of each message is followed."""

from __future__ import annotations

import shutil
from pathlib import Path

from skep.domain.rows.operations import OperationPhase
from tests.backups.conftest import MakeCluster
from tests.backups.recovery import deploy, run_in
from tests.backups.remedies import FILE, WITHIN_S, Stack, find_command, read_archive, writer
from tests.support.local_cluster import LocalCluster, eventually, kill_pid
from tests.support.machines import join, machines, nodes
from tests.support.s3 import S3Server


def test_nodes_with_data_are_removed(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, archive = make_cluster(workers=4), tmp_path / "archive"
    stack, names = Stack(cluster, "shop"), ("db", "files")
    stack.deploy({name: writer(name, "w1") for name in names})
    stack.deploy({name: writer(name) for name in names})
    for name in names:
        stack.shell(name, f"echo {name} > {FILE}")
    stack.skep("backup", "run", "shop_db")

    # This node has only backups.
    [store] = (path.parents[4].name for path in cluster.home.glob("**/volumes/shop/*/config"))
    stack.skep("node", "update", store, "--availability=drain")
    cluster.kill(store)
    eventually(lambda: cluster.sdk.nodes.get(store).status == "down", WITHIN_S)
    stack.follow(stack.fail("node", "rm", store), "backup run")
    stack.skep("node", "rm", "--force", store)
    stack.shell("db", f"echo changed > {FILE}")
    stack.skep("backup", "restore", "shop_db", "-y")
    assert stack.read("db") == "db"

    cluster.kill("w1")
    eventually(lambda: cluster.sdk.nodes.get("w1").status == "down", WITHIN_S)
    message = stack.fail("node", "rm", "w1")
    cluster.start("w1")
    stack.skep("service", "wait", "-p", "shop")
    stack.follow(message, "volume export", VOLUME="shop_files", FILE=archive)
    assert read_archive(archive) == b"files"
    stack.follow(message, "node update")
    assert "was lost" not in stack.skep("node", "rm", "--force", "w1")
    assert [stack.read(name) for name in names] == ["db", "files"]


def test_data_that_was_lost_with_a_node(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, archive = make_cluster(), tmp_path / "archive"
    stack = Stack(cluster, "shop")
    contents = {"imported": "saved", "empty": ""}
    stack.deploy({name: writer(name, "w1") for name in contents})
    stack.deploy({name: writer(name) for name in contents})
    for name in contents:
        stack.shell(name, f"echo saved > {FILE}")
    stack.skep("volume", "export", "shop_imported", str(archive))
    warnings = stack.skep("node", "rm", "--force", "w1")
    for name, pattern in (("imported", "import shop_imported"), ("empty", "shop_empty --empty")):
        message = stack.why(name, "was lost with node w1")
        assert find_command(message, pattern) == find_command(warnings, pattern)
        stack.follow(message, pattern, *["-y"] * ("--empty" in pattern), FILE=archive)
        assert (stack.node(name), stack.read(name)) == ("w2", contents[name])


def test_files_of_a_failed_move_are_salvaged(make_cluster: MakeCluster, tmp_path: Path) -> None:
    cluster, archive = make_cluster(), tmp_path / "archive"
    stack, operations = Stack(cluster, "shop"), cluster.sdk.operations
    # The task ignores its stop signal, so the move waits after its first pass.
    keys = {"stop_signal": "SIGCONT", "stop_grace_period": "10m"}
    stack.deploy({"db": writer("db", **keys)})
    source, target = sorted(("w1", "w2"), key=stack.node("db").__ne__)
    stack.shell("db", f"echo saved > {FILE}")
    move_id = cluster.sdk.moves.start("shop_db", target).id
    eventually(lambda: operations.get(move_id).phase is OperationPhase.STOPPING, WITHIN_S)
    [task] = (task for task in cluster.tasks("shop_db") if task["pid"])
    cluster.kill(source)
    kill_pid(task["pid"])
    eventually(lambda: operations.get(move_id).is_finished, WITHIN_S)
    stack.skep("node", "rm", "--force", source)
    message = stack.fail("volume", "recover", "shop_db", "--existing", "--node", target)
    stack.follow(message, "volume export", FILE=archive)
    assert read_archive(archive) == b"saved"


def test_volumes_of_a_restored_cluster(make_cluster: MakeCluster, tmp_path: Path) -> None:
    old, new = make_cluster(workers=1), LocalCluster(tmp_path / "new")
    stack, names = Stack(old, "shop"), ("local", "empty", "imported", "kept", "blank")
    volumes = {name: {"driver": "shared"} if name in names[2:] else {} for name in names}
    stack.deploy({name: writer(name) for name in names}, volumes=volumes)
    for name in names:
        stack.shell(name, f"echo saved > {FILE}")
    stack.skep("volume", "export", "shop_local", archive := str(tmp_path / "archive"))
    stack.skep("cluster", "export", backup := str(tmp_path / "backup"), "--unencrypted")
    stack = Stack(new, "shop")
    try:
        output = stack.skep("cluster", "restore", backup, "--workers=1")
        path = "default/shared/volumes/shop_kept"
        shutil.copytree(old.home / path, new.home / path)
        rejection = stack.fail("volume", "recover", "shop_blank", "--empty", "-y")
        for name, message, pattern, content in (
            ("local", output, "import shop_local", "saved"),
            ("empty", output, "shop_empty --empty", ""),
            ("imported", output, "import shop_imported", "saved"),
            ("kept", stack.why("kept", "predates"), "--existing", "saved"),
            ("blank", rejection, "volume recover", ""),
        ):
            stack.follow(message, pattern, *["-y"] * ("--empty" in pattern), FILE=archive)
            assert stack.read(name) == content
    finally:
        new.down()


def test_a_cluster_is_restored_on_fewer_nodes(s3: S3Server, tmp_path: Path) -> None:
    with machines(tmp_path, 3) as (old, worker, new):
        for manager in (old, new):
            manager.environ.update(s3.manager.environ)
        old.init()
        old.start()
        eventually(lambda: nodes(old) == {old.name: "ready"}, WITHIN_S, "the manager")
        deploy(old, tmp_path, "db", db=writer("db"))
        run_in(old, "db", f"echo saved > {FILE}")
        join(old, worker, "worker")
        old.skep("backup", "destination", "set", "offsite", s3.url(), "--shared-credentials")
        old.skep("backup", "policy", "--schedule=0 0 29 2 *", "--destination=offsite")
        (key := tmp_path / "key").write_text(old.skep("backup", "key"))
        old.skep("backup", "run", within_s=WITHIN_S)
        for machine in (old, worker):
            machine.stop()
            machine.skep("leave", "--force")

        flags = ("--name", new.name, "--advertise-addr", new.address, "--restore", s3.url())
        new.skep("init", *flags, f"--key-file={key}", within_s=WITHIN_S)
        new.start()
        listing = ("operation", "ls", "--format=json")
        eventually(lambda: "to use fewer" in new.run(*listing).stdout, WITHIN_S, "the wait")
        new.skep(*find_command(new.skep(*listing), "--nodes"), within_s=WITHIN_S)
        assert run_in(new, "db", f"cat {FILE}") == "saved"
        new.stop()
        new.skep("leave", "--force")
