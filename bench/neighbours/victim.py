"""Start a cluster, and measure what one user gets from it before and during an attack."""

from __future__ import annotations

import asyncio
import contextlib
import math
import select
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path

from bench.neighbours import metrics
from bench.neighbours.attacker import (
    ATTACKER,
    DEADLINE_S,
    HTTP_PORT,
    SETUP_S,
    VICTIM,
    VIEWER,
)
from bench.neighbours.costs import Costs
from bench.report import percentile
from skep.cli.context import userfile
from skep.client import ClientError, connect
from skep.client.errors import AlreadyExists, NotFound, OutcomeUnknown, Unavailable
from skep.domain.messages.history import STEP_S, HistoryScope
from skep.domain.rows.users import UserRole
from skep.domain.spec.storage import ConfigSpec
from skep.identity import certificates, credentials_file
from tests.support.dockerd import dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually, local_cluster
from tests.support.traefik import install_traefik

QUIET_S = 15.0
# Several attacks wait for their tasks, and then for streams that are rejected only after a delay.
START_S = 3 * SETUP_S


@dataclass(frozen=True)
class Period:
    """The measurements before or during an attack."""

    median_s: float
    """Median write latency."""
    p90_s: float
    agent_cpu_percent: float
    peaks: dict[str, float]
    """See `Costs.peaks`."""


@dataclass(frozen=True)
class Result:
    """The measurements of one attack."""

    before: Period
    during: Period
    elections: int
    """Number of leader elections during the attack."""
    missing_steps: int | None
    """Number of history steps without data on the victim's requests, if there is a router."""
    accepted: str
    """What the attacker achieved."""


def measure_attacks(kinds: Sequence[str], span_s: float, nodes: int, divisor: int) -> Result:
    """Run attacks concurrently on a cluster with `nodes` managers and as many workers, or one
    worker with an engine.

    The size of the attacks is divided by `divisor`.
    """
    with (
        tempfile.TemporaryDirectory() as directory,
        _start_cluster(home := Path(directory), nodes, has_engine=needs_engine(kinds)) as cluster,
        asyncio.Runner() as runner,
    ):
        managers = cluster.sdk.info().managers
        _create_users(cluster, home)
        routers = _start_site(cluster, home, runner) if "router" in kinds else ()
        for path in home.rglob("history.db") if "history" in kinds else ():
            metrics.store_history(path, metrics.TASKS // divisor)

        def measure(span_s: float) -> Period:
            costs = Costs(cluster, routers)
            with costs.sample():
                times = runner.run(_victim(managers, str(home / VICTIM), span_s))
            p50_s, p90_s = (percentile(times, share) for share in (0.5, 0.9))
            return Period(p50_s, p90_s, costs.agent_cpu_percent, costs.peaks)

        before, term = measure(min(QUIET_S, span_s)), _term(cluster)
        args = (",".join(kinds), ",".join(managers), directory, ",".join(routers), str(divisor))
        with _attacking(args) as accepted:
            during = measure(span_s)
            elections = eventually(lambda: _term(cluster), within_s=SETUP_S) - term
            missing_steps = _count_missing_steps(cluster, span_s) if routers else None
    return Result(before, during, elections, missing_steps, accepted)


def needs_engine(kinds: Sequence[str]) -> bool:
    """Return whether attacks get a container engine. With other attacks, files are only planned."""
    return [*kinds] == ["files"]


@contextlib.contextmanager
def _start_cluster(home: Path, nodes: int, *, has_engine: bool) -> Iterator[LocalCluster]:
    workers = 1 if has_engine else nodes
    flags = ("--managers", str(nodes), "--workers", str(workers))
    with contextlib.ExitStack() as stack:
        if has_engine:
            started = cluster_on({"w1": stack.enter_context(dockerd())}, home, *flags)
        else:
            started = local_cluster(home, *flags, stack=None)
        cluster = stack.enter_context(started)
        eventually(lambda: len(cluster.workers()) == workers, within_s=SETUP_S)
        yield cluster


def _create_users(cluster: LocalCluster, home: Path) -> None:
    managers = cluster.sdk.info().managers
    for name in (VICTIM, ATTACKER, VIEWER):
        key = certificates.new_key()
        role = UserRole.VIEWER if name == VIEWER else UserRole.DEPLOYER
        public = certificates.public_key(key)
        user = cluster.sdk.users.create(name, role, public, stacks=(f"{name}*",))
        identity = credentials_file.from_issued(managers, user.to_issued_identity(), key)
        userfile.install_identity(home / name, identity)


def _start_site(cluster: LocalCluster, home: Path, runner: asyncio.Runner) -> tuple[str, ...]:
    """Start a router on one worker and the victim's web server. Return the router's address."""
    node = cluster.sdk.nodes.get(cluster.workers()[0]["name"])
    ports = (f"--http-port={HTTP_PORT}", f"--https-port={HTTP_PORT + 1}")
    program = ("--engine=process", f"--program={install_traefik()}")
    cluster.skep("ingress", "enable", *program, f"--node={node.name}", *ports)

    async def deploy() -> None:
        async with connect(cluster.sdk.info().managers, identity=str(home / VICTIM)) as victim:
            await victim.stacks.deploy_file(metrics.write_site(home, VICTIM))
            await victim.wait_converged((f"{VICTIM}_web",), timeout_s=SETUP_S)

    runner.run(deploy())
    return (node.description.address,)


def _count_missing_steps(cluster: LocalCluster, span_s: float) -> int:
    """Count the gaps in the victim's request rate. A router that had no requests reports 0."""
    steps = int(span_s // STEP_S)
    if not steps:
        return 0
    history = cluster.sdk.history.get(
        HistoryScope.HOSTS, f"{VICTIM}_web", since_s=steps * STEP_S, step_s=STEP_S
    )
    rates = (rate for row in history.series if row.measure == "requests" for rate in row.points)
    return steps - sum(map(math.isfinite, rates))


@contextlib.contextmanager
def _attacking(args: Sequence[str]) -> Iterator[str]:
    """Run the attacker's process, and yield its summary once the attack has started."""
    command = (sys.executable, "-m", "bench.neighbours", "attack", *args)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout is not None
            assert select.select([process.stdout], [], [], START_S)[0], "the attack did not start"
            yield process.stdout.readline().strip()
            assert process.poll() is None, "the attacker exited unexpectedly"
        finally:
            process.kill()


def _term(cluster: LocalCluster) -> int:
    """Return the Raft term reported by any manager, or 0 if none responds in time."""
    with contextlib.suppress(ClientError):
        return int(cluster.sdk.info(allow_stale=True).term)
    return 0


async def _victim(managers: tuple[str, ...], identity: str, span_s: float) -> list[float]:
    """Write sequentially for `span_s` and return the latency of each write."""
    times: list[float] = []
    small = ConfigSpec(name=f"{VICTIM}_x", data=b"x")
    async with connect(managers, identity=identity, deadline_s=DEADLINE_S) as cluster:
        deadline = time.monotonic() + span_s
        while time.monotonic() < deadline or not times:
            for write in (
                lambda: cluster.configs.create(small, stack=VICTIM),
                lambda: cluster.configs.remove(small.name),
            ):
                start_time = time.monotonic()
                try:
                    # A write that timed out may still have been applied.
                    with contextlib.suppress(AlreadyExists, NotFound):
                        await write()
                    times.append(time.monotonic() - start_time)
                except (Unavailable, OutcomeUnknown):
                    times.append(DEADLINE_S)
                await asyncio.sleep(0.02)
    return times
