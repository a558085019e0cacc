"""Measure how long a site and a single writer are down after one of three managers loses power.

Skep's side is the drill in tests/drill. Swarm's side has the same machines, keepalived, Traefik and
application, with default settings. It has no PostgreSQL, and does not fence its writer, whose files
are on a file server that never fails.
"""

from __future__ import annotations

import contextlib
import json
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

from bench.report import Effort, Row, at_most, run, skipped, spread
from tests.drill import drill as drills
from tests.drill.drill import ADDRESS, DEADLINE_S, WRITER, Outcome, cut_power, has_address
from tests.drill.images import EXAMPLES, build_base_image
from tests.drill.visitors import FLOATING_IP, Visitor
from tests.recipes import postgres
from tests.support.hubimages import traefik_image
from tests.support.images import archive_of
from tests.support.local_cluster import eventually
from tests.support.servers import DockerMachine, VolatileMachine, create_machines

# The metric, the role of the nodes that count for it, its visitor, and its target in seconds.
METRICS = (
    ("replicated site, after its address's node loses power", ADDRESS, "site", 15),
    ("single writer, after its node loses power", WRITER, "sqlite", 45),
)


def main() -> None:
    """Run the benchmark and print its results."""
    run("failover", "measure the outages after a power cut, compared with Swarm", measure)


def measure(effort: Effort) -> Iterator[Row]:
    """Cut the power of Skep's nodes, and then that of Swarm's."""
    if reason := drills.unavailable_reason():
        yield skipped(METRICS[0][0], reason)
        return
    trials = effort.select(5, 3, 1)
    with tempfile.TemporaryDirectory() as name, drills.create_drill(Path(name)) as drill:
        ours = _collect(lambda role: drill.lose(drill.find_roles()[role], cut_power), trials)
    with tempfile.TemporaryDirectory() as name, create_swarm(Path(name)) as swarm:
        theirs = _collect(swarm.lose, trials)
    for metric, role, _, target_s in METRICS:
        row = at_most(metric, "s", statistics.median(ours[role]), target_s)
        note = f"Skep: {spread(ours[role])}; Swarm: {spread(theirs[role])}"
        yield replace(row, peer_name="Swarm", peer=statistics.median(theirs[role]), note=note)


def _collect(lose: Callable[[str], Outcome], trials: int) -> dict[str, list[float]]:
    """Lose nodes until each role has been lost `trials` times. Return the outages by role."""
    outages_s: dict[str, list[float]] = {role: [] for _, role, _, _ in METRICS}
    while missing := [role for role, values in outages_s.items() if len(values) < trials]:
        outcome = lose(missing[-1])
        for _, role, visitor, _ in METRICS:
            if role in outcome.roles:
                outages_s[role].append(outcome.outages_s[visitor])
    return outages_s


class Swarm:
    """Three Swarm managers with the drill's site and SQLite application, and a client."""

    def __init__(self, machines: Sequence[DockerMachine]) -> None:
        *self.nodes, client = machines
        self.visitors = (Visitor(client, drills.SITE), Visitor(client, drills.NOTES, "sqlite"))

    def deploy(self) -> None:
        """Form the swarm, and create its services."""
        images = {
            drills.IMAGE: postgres.build_images()[drills.IMAGE],
            "traefik:latest": traefik_image(()),
        }
        archives = (archive_of(images), build_base_image("keepalived"))

        def install(node: DockerMachine) -> None:
            node.install()
            # Swarm mode rejects live-restore.
            node.stop_docker()
            config = node.path("/etc/docker/daemon.json")
            config.write_text(json.dumps(json.loads(config.read_text()) | {"live-restore": False}))
            node.start_docker()
            for archive in archives:
                node.execute("docker", "load", stdin=archive)
            node.execute("docker", "build", "--tag=keepalived", str(EXAMPLES / "keepalived"))
            node.execute("sync", "--file-system", "/var/lib")

        with ThreadPoolExecutor() as pool:
            list(pool.map(install, self.nodes))
        first, *others = self.nodes
        first.execute("docker", "swarm", "init", "--advertise-addr", first.address)
        token = first.run("docker", "swarm", "join-token", "-q", "manager").stdout.decode().strip()
        for node in others:
            node.execute("docker", "swarm", "join", "--token", token, first.address)
        first.execute("docker", "network", "create", "--driver=overlay", "web")
        for words in _SERVICES:
            first.execute("docker", "service", "create", "-d", "--no-resolve-image", *words.split())

    def lose(self, role: str) -> Outcome:
        """Cut the power of the node with a role, and wait until the swarm has recovered."""
        tests: dict[str, Callable[[DockerMachine], object]] = {
            ADDRESS: has_address,
            WRITER: lambda node: drills.find_container(node, "notes"),
        }
        [node] = filter(tests[role], self.nodes)
        roles = frozenset(name for name, test in tests.items() if test(node))
        peer = next(peer for peer in self.nodes if peer is not node)
        lost_at = time.monotonic()
        with cut_power(node, ()):
            eventually(lambda: b"Down" in peer.run("docker", "node", "ls").stdout, DEADLINE_S)
            self._wait_for_visitors()
            outages_s = {
                visitor.name: visitor.measure_outage_s(lost_at) for visitor in self.visitors
            }
        drills.log(f"Swarm lost {node.name}, with {sorted(roles)}: {outages_s}")
        self.wait_until_whole()
        return Outcome(roles, outages_s)

    def wait_until_whole(self) -> None:
        """Wait until every node runs a router, keepalived and a replica of the site."""

        def is_whole() -> bool:
            names = ("traefik", "keepalived", "web")
            return all(drills.find_container(node, name) for node in self.nodes for name in names)

        eventually(is_whole, DEADLINE_S, "all tasks run")
        eventually(lambda: sum(map(has_address, self.nodes)) == 1, DEADLINE_S, "one address")
        self._wait_for_visitors()

    def _wait_for_visitors(self) -> None:
        now = time.monotonic()
        eventually(
            lambda: all(visitor.is_served(now) for visitor in self.visitors), DEADLINE_S, "served"
        )


def _describe_application(name: str, host: str, options: str) -> str:
    # Traefik connects to the tasks directly, so the kernel does not need IPVS.
    return (
        f"--name={name} --network=web --endpoint-mode=dnsrr {options} --entrypoint=python3 "
        f"--mount=type=bind,src={drills.APPLICATION},dst=/application.py "
        f"--label=traefik.http.routers.{name}.rule=Host(`{host}`) "
        f"--label=traefik.http.services.{name}.loadbalancer.server.port=80 "
        f"{drills.IMAGE} /application.py"
    )


_SERVICES = (
    "--name=keepalived --mode=global --network=host --cap-add=NET_ADMIN "
    f"--env=FLOATING_IP={FLOATING_IP} --env=ROUTER_ID=74 keepalived",
    "--name=traefik --mode=global --network=web --endpoint-mode=dnsrr --entrypoint=traefik "
    "--publish=mode=host,published=80,target=80 "
    "--mount=type=bind,src=/run/docker.sock,dst=/var/run/docker.sock "
    "traefik --providers.swarm --entryPoints.web.address=:80",
    _describe_application("web", drills.SITE, "--replicas=3 --replicas-max-per-node=1"),
    _describe_application("notes", drills.NOTES, "--mount=type=bind,src=/mnt/shared,dst=/data"),
)


@contextlib.contextmanager
def create_swarm(directory: Path) -> Iterator[Swarm]:
    """Run the swarm and its visitors."""
    with (
        create_machines(directory, 4, kind=VolatileMachine) as machines,
        contextlib.ExitStack() as stack,
    ):
        swarm = Swarm(machines)
        swarm.deploy()
        for visitor in swarm.visitors:
            stack.enter_context(visitor.visiting())
        swarm.wait_until_whole()
        yield swarm


if __name__ == "__main__":
    main()
