"""Events that come from outside Skep, and mistakes, each followed by its documented remedy."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Callable
from functools import partial
from random import Random

from tests.durability.cluster import (
    BIND,
    FAILED,
    HOST_PATH,
    LOCAL,
    PINNED,
    REFUSED,
    STACK,
    Cluster,
    DataLossError,
)
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

SLEEPING = {"x-autoscale": {"min": 0, "max": 1, "idle_timeout": "1h"}, "ports": ["5432:5432"]}


def prune_while_stopped(cluster: Cluster, _: Random) -> None:
    """Prune the volume of a stopped database."""
    machine, service = cluster.locate(LOCAL), cluster.service(LOCAL)
    cluster.skep("stop", "--project-name", STACK, service)
    _prune(cluster, machine)
    cluster.skep("start", "--detach", "--project-name", STACK, service)
    _recover_from_backup(cluster)


def prune_while_scaled_to_zero(cluster: Cluster, _: Random) -> None:
    """Prune the volume of a database without replicas."""
    machine = cluster.locate(LOCAL)
    cluster.scale([LOCAL], 0)
    _prune(cluster, machine)
    cluster.scale([LOCAL], 1, "--detach")
    _recover_from_backup(cluster)


def prune_while_sleeping(cluster: Cluster, random: Random) -> None:
    """Prune the volume of a sleeping database. Scaling puts it to sleep, and wakes it."""
    cluster.deploy(extra={LOCAL: SLEEPING})
    cluster.verify([LOCAL])
    prune_while_scaled_to_zero(cluster, random)
    cluster.verify([LOCAL])
    cluster.deploy()


def _prune(cluster: Cluster, machine: DockerMachine) -> None:
    """Back up the database's volume, and then let Docker delete it."""
    volume = cluster.find_volume(LOCAL)
    eventually(lambda: not cluster.client.servers(LOCAL.name), DEADLINE_S, "the server exits")
    cluster.skep("backup", "run", volume)
    cluster.shell(machine, "docker", "container", "prune", "--force")
    # Since Docker 23, named volumes are pruned only with --all.
    prune = "docker volume prune --force"
    assert volume in cluster.shell(machine, "sh", "-c", f"{prune} --all || {prune}").split()
    cluster.skep("backup", "run", volume, codes=[REFUSED])


def _recover_from_backup(cluster: Cluster) -> None:
    cluster.expect_waiting([LOCAL])
    cluster.skep("volume", "recover", cluster.service(LOCAL), "--latest", "--force")


def mount_disks_late(cluster: Cluster, random: Random) -> None:
    """Boot a node without the disks for Docker's volumes and the bind mount, and add them later."""
    machine = cluster.locate(random.choice(PINNED))
    affected = [database for database in PINNED if cluster.locate(database) is machine]
    directories = (f"{_find_data_root(cluster, machine)}/volumes", HOST_PATH)
    machine.power_off()
    for path in map(machine.disk_path, directories):
        path.rename(f"{path}.unmounted")
    machine.boot()
    cluster.wait_for_node(machine, "ready")
    cluster.expect_waiting(affected)
    machine.stop_docker()
    for path in map(machine.disk_path, directories):
        if path.exists():
            shutil.rmtree(path)
        path.with_name(f"{path.name}.unmounted").rename(path)
    machine.start_docker()


def move_data_root(cluster: Cluster, _: Random) -> None:
    """Copy Docker's data root under running databases, and run the commands that Skep prints."""
    machine = cluster.locate(LOCAL)
    affected = [db for db in PINNED if db is not BIND and cluster.locate(db) is machine]
    volumes, servers = list(map(cluster.find_volume, affected)), set(cluster.client.servers())
    old = _find_data_root(cluster, machine)
    config = machine.path("/etc/docker/daemon.json")
    machine.stop_docker()
    # Files of the running servers may vanish during the copy, which is exit code 24.
    cluster.shell(machine, "sh", "-c", f"rsync -aHAXx {old}/ {old}-moved/ || [ $? = 24 ]")
    config.write_text(json.dumps(json.loads(config.read_text()) | {"data-root": f"{old}-moved"}))
    machine.start_docker()

    def list_steps(volume: str) -> list[str]:
        output = cluster.skep("volume", "recover", volume, "--node", machine.name, codes=range(6))
        return re.findall(r"^ {4}(\S.*)$", output, re.MULTILINE) if "rsync" in output else []

    steps = [eventually(partial(list_steps, v), DEADLINE_S, f"{v} has diverged") for v in volumes]
    cluster.skep("restart", cluster.service(LOCAL), codes=[REFUSED])
    cluster.skep("backup", "run", cluster.find_volume(LOCAL), codes=[REFUSED])
    cluster.check()
    assert set(cluster.client.servers()) == servers, "a database was restarted"
    for line in (line for lines in steps for line in lines):
        if line.startswith("skep "):
            cluster.skep(*shlex.split(line)[1:])
        else:
            cluster.shell(machine, "sh", "-c", line)


def _find_data_root(cluster: Cluster, machine: DockerMachine) -> str:
    return cluster.shell(machine, "docker", "info", "--format", "{{.DockerRootDir}}").split()[-1]


def revert_manager(cluster: Cluster, _: Random) -> None:
    """Revert the manager's disk to a snapshot from before a release. No server may be replaced."""
    manager = cluster.manager
    manager.stop_skep()
    cluster.shell(manager, "sh", "-c", "cd /var/lib && tar -cf /srv/snapshot.tar skep*")
    manager.start_skep()
    cluster.version += 1
    cluster.deploy()
    cluster.verify()
    servers = set(cluster.client.servers())
    nodes = {cluster.locate(database) for database in PINNED}
    manager.stop_skep()
    cluster.shell(manager, "sh", "-c", "cd /var/lib && rm -r skep* && tar -xf /srv/snapshot.tar")
    manager.start_skep()
    for machine in nodes:
        cluster.wait_for_node(machine, "ahead")
    cluster.deploy("--detach")
    cluster.check()
    assert set(cluster.client.servers()) == servers, "a database was replaced"
    cluster.skep("cluster", "resume")


def lose_manager(cluster: Cluster, _: Random) -> None:
    """Lose only the manager, and restore it. The workers' data is newer than the backups."""
    key = cluster.directory / "recovery-key"
    key.write_text(cluster.skep("backup", "key"))
    cluster.skep("backup", "run")
    cluster.check()
    home = cluster.locate(BIND)
    cluster.manager.install(cluster.images)
    secrets = ("--credentials", str(cluster.credentials), "--key-file", str(key))
    cluster.init("--restore", cluster.bucket.url(), *secrets, "--availability", "drain")
    for worker in cluster.workers:
        worker.stop_skep()
        cluster.skep("leave", "--force", on=worker)
    cluster.join(*cluster.workers)
    # The new cluster cannot know whether an old machine is still writing to the shared volumes.
    output = cluster.skep("cluster", "restore", codes=[FAILED])
    for command in re.findall(r"'skep (volume recover \S+ --existing)'", output):
        cluster.skep(*command.split())
    cluster.skep("volume", "recover", HOST_PATH, "--existing", "--node", home.name)
    cluster.skep("cluster", "restore")
    cluster.skep("cluster", "resume")


def undo_restore(cluster: Cluster, _: Random) -> None:
    """Restore an outdated backup by mistake, and bring back the data that it has replaced."""
    client, volume = cluster.client, cluster.find_volume(LOCAL)

    def list_retained() -> set[str]:
        (row,) = (row for row in cluster.query("volume", "ls") if row["name"] == volume)
        return {copy["id"] for copy in row["retained"]}

    cluster.scale([LOCAL], 0)
    cluster.skep("backup", "run", volume)
    cluster.scale([LOCAL], 1)
    cluster.verify([LOCAL])
    earlier = list_retained()
    cluster.skep("backup", "restore", "--force", volume)
    (outdated,) = client.servers(LOCAL.name)
    try:
        cluster.verify([LOCAL])
    except DataLossError as error:
        cluster.log(f"as expected: {error}")
    else:
        raise AssertionError("the restore did not replace the data")
    (retained,) = list_retained() - earlier
    cluster.skep("backup", "restore", "--force", "--retained", retained, volume)
    client.forget(LOCAL.name, client.acknowledged_by(outdated))


INCIDENTS: tuple[Callable[[Cluster, Random], None], ...] = (
    *(prune_while_stopped, prune_while_scaled_to_zero, prune_while_sleeping, mount_disks_late),
    *(move_data_root, revert_manager, lose_manager, undo_restore),
)
