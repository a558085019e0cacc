"""Every way a task is replaced, as an operator would cause it or recover from it.

Each operation affects all databases that it can. `random` chooses among its variants.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from random import Random

from tests.durability import incidents
from tests.durability.cluster import (
    BIND,
    DATABASES,
    FENCED,
    HOST_PATH,
    PINNED,
    REFUSED,
    ROLLED_BACK,
    SHARED,
    STACK,
    TIMED_OUT,
    USAGE,
    Cluster,
    Database,
)
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

Operation = Callable[[Cluster, Random], None]
Backup = Mapping[Database, set[int]]
"""The acknowledged commits in the backup of each database."""


def restart_skep(cluster: Cluster, _: Random) -> None:
    """Restart Skep as an upgrade does: node by node, the manager last. No server may restart."""
    servers = set(cluster.client.servers())
    for machine in (*cluster.workers, cluster.manager):
        machine.stop_skep()
        machine.start_skep()
    for machine in cluster.workers:
        cluster.wait_for_node(machine, "ready")
    cluster.verify()
    assert set(cluster.client.servers()) == servers, "restarting Skep restarted a database"
    cluster.skep("volume", "ls")


def update(cluster: Cluster, _: Random) -> None:
    """Deploy a changed variable."""
    cluster.version += 1
    cluster.deploy()


def restart(cluster: Cluster, _: Random) -> None:
    """Restart the services."""
    cluster.skep("restart", *map(cluster.service, DATABASES))


def crash(cluster: Cluster, _: Random) -> None:
    """Kill the servers."""
    servers = set(cluster.client.servers())
    for server in servers:
        os.kill(server.pid, signal.SIGKILL)
    eventually(lambda: servers.isdisjoint(cluster.client.servers()), DEADLINE_S, "servers exit")


def roll_back_services(cluster: Cluster, _: Random) -> None:
    """Update each service, and roll it back."""
    for service in map(cluster.service, DATABASES):
        cluster.skep("service", "update", "--detach", "--env-add", "MISTAKE=1", service)
    cluster.verify()
    for service in map(cluster.service, DATABASES):
        cluster.skep("service", "rollback", "--detach", service)


def roll_back_stack(cluster: Cluster, random: Random) -> None:
    """Roll back an update or a rename manually, or trigger an automatic rollback."""
    variant = random.choice(("update", "rename", "automatic"))
    cluster.version += 1
    if variant == "automatic":
        cluster.deploy(broken=True, codes=[ROLLED_BACK])
        return
    generation = cluster.generation
    (update if variant == "update" else rename)(cluster, random)
    cluster.verify()
    cluster.skep("rollback", "-p", STACK, codes=[USAGE])
    cluster.skep("rollback", "--force", "-p", STACK)
    cluster.generation = generation


def rename(cluster: Cluster, _: Random) -> None:
    """Rename all databases' services in one deploy, which needs --prune."""
    cluster.generation += 1
    cluster.deploy(codes=[REFUSED])
    cluster.deploy("--prune")


def drain(cluster: Cluster, random: Random) -> None:
    """Drain the node of a database. Shared volumes move, and the others wait."""
    machine = cluster.locate(random.choice(DATABASES))
    cluster.skep("node", "update", "--availability", "drain", "--wait", machine.name)
    cluster.verify((SHARED, FENCED))
    cluster.skep("node", "update", "--availability", "active", machine.name)


def change_constraints(cluster: Cluster, _: Random) -> None:
    """Exclude each database's node. Shared volumes move; the others cannot."""
    nodes = {database: cluster.locate(database) for database in DATABASES}
    cluster.deploy(avoiding={database: nodes[database] for database in (SHARED, FENCED)})
    cluster.verify()
    assert all(cluster.locate(database) is not nodes[database] for database in (SHARED, FENCED))
    cluster.deploy("--timeout=20s", avoiding=nodes, codes=[TIMED_OUT])
    cluster.deploy()


def scale(cluster: Cluster, _: Random) -> None:
    """Scale to zero and back to one."""
    cluster.scale(DATABASES, 0)
    cluster.scale(DATABASES, 1)


def scale_to_two(cluster: Cluster, _: Random) -> None:
    """Request a second replica of each database, which is rejected."""
    for database in DATABASES:
        cluster.skep("scale", f"{cluster.service(database)}=2", codes=[REFUSED])
    cluster.deploy(extra={BIND: {"scale": 2}}, codes=[REFUSED])


def disconnect_node(cluster: Cluster, _: Random) -> None:
    """Disconnect a node, whose servers keep accepting commits, until FENCED has failed over."""
    machine = cluster.locate(FENCED)
    machine.disconnect()
    _await_failover(cluster, machine)
    machine.reconnect()
    cluster.wait_for_node(machine, "ready")


def power_off_node(cluster: Cluster, _: Random) -> None:
    """Cut a node's power, and boot it after FENCED has failed over."""
    machine = cluster.locate(FENCED)
    machine.power_off()
    _await_failover(cluster, machine)
    machine.boot()
    cluster.wait_for_node(machine, "ready")


def remove_node(cluster: Cluster, random: Random) -> None:
    """Lose a node with its disk, remove it, join a new one, and restore backups."""
    machine = cluster.locate(random.choice(PINNED))
    lost = [database for database in PINNED if cluster.locate(database) is machine]
    # Otherwise the removal would have to wait five minutes for the default fencing.
    cluster.deploy(avoiding={SHARED: machine})
    backup = _back_up(cluster, lost)
    machine.power_off()
    cluster.wait_for_node(machine, "down")
    cluster.skep("node", "rm", machine.name, codes=[REFUSED])
    _await_failover(cluster, machine)
    cluster.skep("node", "rm", "--force", machine.name)
    machine.install(cluster.images)
    cluster.join(machine)
    cluster.expect_waiting(lost)
    for database in lost:
        _restore(cluster, database, machine, backup)
    cluster.deploy()


def restore_cluster(cluster: Cluster, random: Random) -> None:
    """Destroy the manager and a worker, and restore the cluster from a backup.

    The other worker rejoins with its existing data, which its databases use again. A host path has
    no identity, so the admin must name its node.
    """
    machines = {database: cluster.locate(database) for database in DATABASES}
    destroyed, survivor = random.sample(cluster.workers, 2)
    lost = [database for database in DATABASES if machines[database] is destroyed]
    backup = _back_up(cluster, lost)
    file = str(cluster.directory / "cluster.backup")
    cluster.skep("cluster", "export", "--unencrypted", "--overwrite", file)
    for machine in (destroyed, cluster.manager):
        machine.install(cluster.images)
    survivor.stop_skep()
    cluster.skep("leave", "--force", on=survivor)
    cluster.init("--restore", file, "--availability", "drain")
    cluster.join(destroyed, survivor)
    cluster.expect_waiting([db for db in DATABASES if db in lost or db.is_shared or db is BIND])
    for database in DATABASES:
        if database in lost:
            _restore(cluster, database, destroyed, backup)
        elif database.is_shared:
            cluster.skep("volume", "recover", cluster.find_volume(database), "--existing")
        elif database is BIND:
            cluster.skep("volume", "recover", HOST_PATH, "--existing", "--node", survivor.name)
    cluster.skep("cluster", "resume")


OPERATIONS: tuple[Operation, ...] = (
    *(update, restart, crash, roll_back_services, roll_back_stack, rename, drain, restart_skep),
    *(change_constraints, scale, scale_to_two, disconnect_node, power_off_node),
    *(remove_node, restore_cluster),
)


def plan(random: Random) -> list[Operation]:
    """Return all operations and incidents in a random order."""
    operations = [*OPERATIONS, *incidents.INCIDENTS]
    random.shuffle(operations)
    return operations


def _await_failover(cluster: Cluster, machine: DockerMachine) -> None:
    def runs_elsewhere() -> bool:
        with contextlib.suppress(OSError):
            servers = cluster.client.servers(FENCED.name)
            return any(not machine.has_process(server.pid) for server in servers)
        return False

    cluster.wait_for_node(machine, "down")
    eventually(runs_elsewhere, DEADLINE_S, "the fenced database fails over")
    cluster.verify([FENCED])
    cluster.skep("ps")


def _back_up(cluster: Cluster, databases: Sequence[Database]) -> Backup:
    """Save the files of stopped databases, and start them again."""
    if not databases:
        return {}
    machines = {database: cluster.locate(database) for database in databases}
    cluster.scale(databases, 0)
    for database in databases:
        file = str(cluster.directory / f"{database.name}.tar")
        if database is BIND:
            machines[database].execute("tar", "-C", HOST_PATH, "-cf", file, ".")
        else:
            cluster.skep("volume", "export", "--overwrite", cluster.find_volume(database), file)
    backup = {database: cluster.client.acknowledged(database.name) for database in databases}
    cluster.scale(databases, 1)
    cluster.verify()
    return backup


def _restore(cluster: Cluster, database: Database, machine: DockerMachine, backup: Backup) -> None:
    later = cluster.client.acknowledged(database.name) - backup[database]
    cluster.client.forget(database.name, later)
    file = str(cluster.directory / f"{database.name}.tar")
    if database is BIND:
        machine.execute("tar", "-C", HOST_PATH, "-xf", file)
        cluster.skep("volume", "recover", HOST_PATH, "--existing", "--node", machine.name)
    else:
        cluster.skep("volume", "import", cluster.find_volume(database), file)
