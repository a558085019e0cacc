"""Planned operations and faults. No request may fail, unless a step calls `allow_failures`."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from datetime import UTC, datetime, timedelta
from random import Random

from skep.domain.address import RAFT_PORT
from tests.durability.cluster import ROLLED_BACK
from tests.soak.resources import list_connections
from tests.soak.site import BAD_VERSION, DB, PSQL, VOLUME, WEB, Site
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S, DockerMachine

Step = Callable[[Site, Random], None]

# Upper bounds on the time for which requests fail. An exit is noticed within 4 s.
CRASH_S = 10.0
# An election, the node timeout of 6 s, and the start of new replicas if the node had all of them.
FAILOVER_S = 30.0
# From when a node is reachable again until its published port works. This includes a boot.
RETURN_S = 60.0
# How long a lost node stays away after FAILOVER_S, to show that the other nodes serve without it.
ABSENCE_S = 5.0


def release(site: Site, _: Random) -> None:
    """Deploy a new version."""
    site.version += 1
    site.deploy()


def release_badly(site: Site, random: Random) -> None:
    """Deploy a version that exits, or one that serves requests but never becomes healthy."""
    probe = {"x-probe": {"tcp": 9}, "interval": "1s", "retries": 5}
    defect = random.choice(({"command": ["python3", "-c", "1 / 0"]}, {"healthcheck": probe}))
    site.deploy(web={"environment": {"VERSION": BAD_VERSION}, **defect}, codes=[ROLLED_BACK])


def scale(site: Site, random: Random) -> None:
    """Change the number of replicas."""
    site.replicas = random.choice([count for count in range(2, 6) if count != site.replicas])
    site.skep("scale", f"{WEB}={site.replicas}")


def back_up(site: Site, _: Random) -> None:
    """Take a backup, and verify that a database that loads it has all of its rows."""
    backup_id, rows = _take_backup(site)
    check = f"test $({PSQL} -c 'SELECT count(*) FROM commits') = {len(rows)}"
    site.skep("backup", "verify", VOLUME, "--backup", backup_id, "--check", check)


def restore(site: Site, random: Random) -> None:
    """Restore a backup, which must discard exactly the commits that it does not have."""
    backup_id, saved = _take_backup(site)
    assert site.read_database() - saved, "the restore has nothing to discard"
    (old,) = site.writer.servers()
    options = random.choice(((), ("--no-retain",)))
    site.skep("backup", "restore", VOLUME, "--backup", backup_id, "--yes", *options)
    (new,) = site.writer.servers()
    assert new != old
    first = min(eventually(lambda: site.writer.acknowledged_by(new), DEADLINE_S, "a commit"))
    site.writer.forget(DB, {row for row in site.writer.acknowledged(DB) - saved if row < first})
    restored = {row for row in site.read_database() if row < first}
    assert restored == saved, f"{len(restored ^ saved)} rows differ from the backup"


def _take_backup(site: Site) -> tuple[str, set[int]]:
    """Return the ID and the rows of a new backup."""
    expected = site.writer.acknowledged(DB)
    site.skep("backup", "run", VOLUME)
    site.manual_backups += 1
    backup = site.list_backups()[-1]
    rows = site.read_backup(backup)
    if missing := expected - rows:
        site.report(f"backup {backup['id']} is missing {len(missing)} earlier commits")
    return backup["id"], rows


def move_volume(site: Site, random: Random) -> None:
    """Move the database to another node."""
    source = site.locate_database()
    target = random.choice([node for node in site.nodes if node is not source])
    options = random.choice(((), ("--no-retain",)))
    site.skep("volume", "move", VOLUME, target.name, "--overwrite", *options)
    assert site.locate_database() is target


def drain(site: Site, random: Random) -> None:
    """Drain a node, and make it available again."""
    with drained(site, random.choice(site.nodes)):
        pass


@contextlib.contextmanager
def drained(site: Site, node: DockerMachine) -> Iterator[None]:
    """Keep a node free of tasks during the block."""
    options = ("--move-volumes", "--overwrite", "--no-retain", "--wait")
    site.skep("node", "update", "--availability", "drain", *options, node.name)
    assert not site.list_containers(node), f"containers are still running on {node.name}"
    site.verify()
    yield
    site.skep("node", "update", "--availability", "active", node.name)


def kill_leader(site: Site, random: Random) -> None:
    """Kill the leader, possibly during a release, and restart it after the election."""
    node = random.choice(site.victims)
    site.make_leader(node)
    _maybe_start_release(site, random)
    _kill(site, node, "manager")
    eventually(lambda: site.find_leader() not in (None, node), DEADLINE_S, "a new leader")
    node.start_skep("manager")


def kill_agent(site: Site, random: Random) -> None:
    """Kill an agent, possibly during a release. Restart it at once, or when its node is down."""
    node = random.choice(site.victims)
    _maybe_start_release(site, random)
    _kill(site, node, "agent")
    if random.random() < 0.5:
        site.wait_until_down(node)
    node.start_skep("agent")


def kill_netproxy(site: Site, random: Random) -> None:
    """Kill netproxy and restart it. The kernel keeps forwarding requests."""
    node = random.choice(site.victims)
    _kill(site, node, "netproxy")
    node.start_skep("netproxy")


def _maybe_start_release(site: Site, random: Random) -> None:
    if random.random() < 0.5:
        site.version += 1
        site.deploy("--detach")


def _kill(site: Site, node: DockerMachine, program: str) -> None:
    site.log(f"killing {program} on {node.name}")
    node.kill_daemon(program)


def kill_replica(site: Site, random: Random) -> None:
    """Kill a container of the web service."""
    site.allow_failures(site.nodes, CRASH_S)
    _kill_container(site, f"{WEB}.", random)


def kill_database(site: Site, random: Random) -> None:
    """Kill the database's container."""
    _kill_container(site, f"{DB}.", random)


def _kill_container(site: Site, prefix: str, random: Random) -> None:
    containers = {
        name: node
        for node in site.nodes
        for name in site.list_containers(node, f"--filter=name={prefix}").values()
    }
    name = sorted(containers)[int(random.random() * len(containers))]
    site.log(f"killing {name} on {containers[name].name}")
    containers[name].execute("docker", "kill", name)


def partition(site: Site, random: Random) -> None:
    """Disconnect a node, which may be the leader, and reconnect it."""
    node = random.choice(site.nodes)
    _lose(site, node, node.disconnect, node.reconnect)


def cut_power(site: Site, random: Random) -> None:
    """Cut the power of a node, which may be the leader, and boot it."""
    node = random.choice(site.victims)
    if random.random() < 0.5:
        site.make_leader(node)
    _lose(site, node, node.power_off, node.boot)


def _lose(
    site: Site, node: DockerMachine, fail: Callable[[], None], repair: Callable[[], None]
) -> None:
    survivors = [other for other in site.nodes if other is not node]
    failover = site.allow_failures(survivors, FAILOVER_S)
    absence = site.allow_failures([node], 3 * DEADLINE_S)
    site.log(f"{node.name}: {fail.__name__}")
    fail()
    site.wait_until_down(node)

    def has_failed_over() -> bool:
        if datetime.now(UTC) < failover.end + timedelta(seconds=ABSENCE_S):
            return False
        replicas = (site.list_containers(other, f"--filter=name={WEB}.") for other in survivors)
        return sum(map(len, replicas)) == site.replicas

    eventually(has_failed_over, DEADLINE_S, "the other nodes run all replicas")
    for other in survivors:
        ports = f"( sport = {RAFT_PORT} or dport = {RAFT_PORT} )"
        if sockets := list_connections(other, f"dst {node.address} and {ports}"):
            site.report(f"{other.name} is still connected to {node.name}: {sockets}")
    site.log(f"{node.name}: {repair.__name__}")
    absence.end = datetime.now(UTC) + timedelta(seconds=RETURN_S)
    repair()


STEPS: tuple[Step, ...] = (
    *(release, release, release_badly, scale, scale, back_up, restore, move_volume, drain),
    *(kill_leader, kill_agent, kill_netproxy, kill_replica, kill_database, partition, cut_power),
)
"""One round. Everyday operations occur twice."""
