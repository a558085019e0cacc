"""Every way a task is replaced, as an operator would cause it or recover from it.

Each operation affects all databases that it can. `random` chooses among its variants.
"""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Callable, Mapping, Sequence
from random import Random

from tests.durability.cluster import (
    BIND,
    DATABASES,
    FENCED,
    HOST_PATH,
    SHARED,
    STACK,
    Cluster,
    Database,
    DataLossError,
)
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, Machine

Operation = Callable[[Cluster, Random], None]
Backup = Mapping[Database, set[int]]
"""The acknowledged commits in the backup of each database."""

USAGE, TIMED_OUT, REFUSED, ROLLED_BACK = 2, 3, 5, 6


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
    cluster.skep("service", "restart", *map(cluster.service, DATABASES))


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
    cluster.skep("stack", "rollback", STACK, codes=[USAGE])
    cluster.skep("stack", "rollback", "--force", STACK)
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
    _scale(cluster, DATABASES, 0)
    _scale(cluster, DATABASES, 1)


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
    pinned = [database for database in DATABASES if not database.is_shared]
    machine = cluster.locate(random.choice(pinned))
    lost = [database for database in pinned if cluster.locate(database) is machine]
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
    _expect_waiting(cluster, lost)
    for database in lost:
        _restore(cluster, database, machine, backup)
    cluster.deploy()


def restore_cluster(cluster: Cluster, random: Random) -> None:
    """Destroy the manager and a worker, and restore the cluster from a backup.

    The other worker rejoins with its existing data.
    """
    machines = {database: cluster.locate(database) for database in DATABASES}
    destroyed, survivor = random.sample(cluster.workers, 2)
    lost = [database for database in DATABASES if machines[database] is destroyed]
    backup = _back_up(cluster, lost)
    file = str(cluster.directory / "cluster.backup")
    cluster.skep("cluster", "backup", "--unencrypted", "--overwrite", file)
    for machine in (destroyed, cluster.manager):
        machine.install(cluster.images)
    survivor.stop_skep()
    cluster.skep("leave", "--force", on=survivor)
    cluster.init("--restore", file, "--availability", "drain")
    cluster.join(destroyed, survivor)
    _expect_waiting(cluster, DATABASES)
    for database in DATABASES:
        if database in lost:
            _restore(cluster, database, destroyed, backup)
        else:
            node = () if database.is_shared else ("--node", survivor.name)
            cluster.skep("volume", "recover", _find_volume(cluster, database), "--existing", *node)


OPERATIONS: tuple[Operation, ...] = (
    *(update, restart, crash, roll_back_services, roll_back_stack, rename, drain, restart_skep),
    *(change_constraints, scale, disconnect_node, power_off_node, remove_node, restore_cluster),
)


def plan(random: Random, count: int) -> list[Operation]:
    """Return `count` operations, with each kind at least once."""
    operations = [*OPERATIONS, *random.choices(OPERATIONS, k=count - len(OPERATIONS))]
    random.shuffle(operations)
    return operations


def _scale(cluster: Cluster, databases: Sequence[Database], replicas: int) -> None:
    cluster.skep("scale", *(f"{cluster.service(name)}={replicas}" for name in databases))


def _await_failover(cluster: Cluster, machine: Machine) -> None:
    def runs_elsewhere() -> bool:
        with contextlib.suppress(OSError):
            servers = cluster.client.servers(FENCED.name)
            return any(not machine.has_process(server.pid) for server in servers)
        return False

    cluster.wait_for_node(machine, "down")
    eventually(runs_elsewhere, DEADLINE_S, "the fenced database fails over")
    cluster.verify([FENCED])
    cluster.skep("ps")


def _find_volume(cluster: Cluster, database: Database) -> str:
    """Return the name by which `skep volume ls` lists a database's storage."""
    if ":" in database.mount:
        return HOST_PATH if database is BIND else f"{STACK}_{database.name}"
    service = cluster.service(database)
    volumes = cluster.query("volume", "ls")
    (name,) = (
        volume["name"]
        for volume in volumes
        if any(place["service"] == service for place in volume["locations"])
    )
    return str(name)


def _back_up(cluster: Cluster, databases: Sequence[Database]) -> Backup:
    """Save the files of stopped databases, and start them again."""
    if not databases:
        return {}
    machines = {database: cluster.locate(database) for database in databases}
    _scale(cluster, databases, 0)
    for database in databases:
        file = str(cluster.directory / f"{database.name}.tar")
        if database is BIND:
            machines[database].execute("tar", "-C", HOST_PATH, "-cf", file, ".")
        else:
            cluster.skep("volume", "export", "--overwrite", _find_volume(cluster, database), file)
    backup = {database: cluster.client.acknowledged(database.name) for database in databases}
    _scale(cluster, databases, 1)
    cluster.verify()
    return backup


def _restore(cluster: Cluster, database: Database, machine: Machine, backup: Backup) -> None:
    later = cluster.client.acknowledged(database.name) - backup[database]
    cluster.client.forget(database.name, later)
    file = str(cluster.directory / f"{database.name}.tar")
    if database is BIND:
        machine.execute("tar", "-C", HOST_PATH, "-xf", file)
        cluster.skep("volume", "recover", HOST_PATH, "--existing", "--node", machine.name)
    else:
        cluster.skep("volume", "import", _find_volume(cluster, database), file)


def _expect_waiting(cluster: Cluster, databases: Sequence[Database]) -> None:
    """Wait until each database's task reports that it needs a restore. None may start."""

    def are_waiting() -> bool:
        for database in databases:
            if cluster.client.servers(database.name):
                raise DataLossError(f"{database.name} started before its data was restored")
        tasks = [str(task) for task in cluster.query("ps")]
        return all(
            any(cluster.service(database) in task and "volume recover" in task for task in tasks)
            for database in databases
        )

    eventually(are_waiting, DEADLINE_S, "the databases wait for a restore")
    cluster.skep("ps", "--no-trunc")
    cluster.skep("volume", "ls")
