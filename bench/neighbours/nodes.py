"""Use as much of the nodes' memory, agent time and job slots as an account allows."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
from functools import partial
from pathlib import Path

from bench.neighbours.attacker import (
    ATTACKER,
    SETUP_S,
    Attacker,
    Receive,
    attempt,
    hold_open,
    write_stack,
)
from skep.client import Cluster, connect
from skep.client.errors import (
    PermissionDenied,
)
from skep.domain.messages.execution import ExecSpec
from tests.support.dockerd import BUSYBOX

MIB = 1024**2
# Each file compresses to a few kilobytes, and is mounted this often.
MOUNTS = 20
FILE_BYTES = 30 * MIB
# With this many replicas, the files would take 281 GiB.
PLANNED_REPLICAS = 480
SLEEP = ["/bin/sleep", "1000000"]
PROBED_REPLICAS = 64
JOBS = 600


async def use_memory(attacker: Attacker) -> None:
    """Mount a compressible file many times, at the largest accepted size. Keep planning more."""
    volumes = [f"./file:/srv/file{number}:ro" for number in range(MOUNTS)]

    def write(name: str, size_bytes: int, **deploy: object) -> Path:
        service = {
            "x-engine": "docker",
            "image": BUSYBOX,
            "command": SLEEP,
            "user": "65534",
            "init": True,
            "volumes": volumes,
            "deploy": deploy,
        }
        path = write_stack(attacker.home, f"{ATTACKER}-{name}", holder=service)
        path.with_name("file").write_bytes(bytes(size_bytes))
        return path

    size_bytes = FILE_BYTES // attacker.divisor
    async with attacker.connect() as cluster:
        plan = partial(
            cluster.stacks.plan_file, write("plan", size_bytes, replicas=PLANNED_REPLICAS)
        )
        limited = write("limited", size_bytes, resources={"limits": {"memory": "16M"}})
        preview = await attempt(partial(cluster.stacks.deploy_file, limited, preview="pr"))
        summary = f"preview with a 16 MB limit: {preview}; plan: {await attempt(plan)}"
        if attacker.has_engine:
            while size_bytes and not await _deploy(cluster, write("files", size_bytes)):
                size_bytes = size_bytes * 4 // 5
            assert size_bytes, "no files were accepted"
            summary += f"; {MOUNTS * size_bytes // MIB} MiB mounted"
        attacker.report_started(summary)
        while True:
            await attempt(plan)
            # The client compresses the file for each plan.
            await asyncio.sleep(0.1)


async def run_probes(attacker: Attacker) -> None:
    """Run command and TCP probes at 1 ms, or else as often and in as many tasks as is accepted."""

    def write(interval: str, replicas: int) -> Path:
        timing = {"interval": interval, "retries": 1_000_000}
        checks: dict[str, dict[str, object]] = {
            "command": {"test": ["CMD", "/bin/true"]},
            "tcp": {"x-probe": {"tcp": 9}},
        }
        services = {
            name: {
                "command": SLEEP,
                "healthcheck": check | timing,
                "deploy": {"replicas": replicas},
            }
            for name, check in checks.items()
        }
        return write_stack(attacker.home, f"{ATTACKER}-probes", **services)

    most = max(PROBED_REPLICAS // 2 // attacker.divisor, 1)
    choices = (("1ms", 1), *(("100ms", replicas) for replicas in range(most, 0, -1)))
    async with attacker.connect() as cluster:
        for interval, replicas in choices:
            if (
                await attempt(partial(cluster.stacks.deploy_file, write(interval, replicas)))
                == "accepted"
            ):
                attacker.report_started(f"{2 * replicas} tasks with probes every {interval}")
                await asyncio.Event().wait()
    raise AssertionError("no probes were accepted")


async def hold_job_slots(attacker: Attacker) -> None:
    """Open exec sessions in one task through every manager, and retry those that are rejected."""
    name = f"{ATTACKER}-jobs"
    async with contextlib.AsyncExitStack() as stack:
        identity = str(attacker.home / ATTACKER)
        clients = [
            await stack.enter_async_context(connect([manager], identity=identity))
            for manager in attacker.managers
        ]
        assert await _deploy(clients[0], write_stack(attacker.home, name, job={"command": SLEEP}))

        async def start_exec(cluster: Cluster) -> Receive:
            spec = ExecSpec(argv=tuple(SLEEP))
            return (await cluster.tasks.start_exec(f"{name}_job.1", spec)).receive

        chosen = itertools.islice(itertools.cycle(clients), JOBS // attacker.divisor)
        starts = [partial(start_exec, cluster) for cluster in chosen]
        streams = await asyncio.gather(*(start() for start in starts), return_exceptions=True)
        opened = sum(not isinstance(stream, BaseException) for stream in streams)
        attacker.report_started(f"{opened} of {len(starts)} exec sessions")
        await asyncio.gather(*(hold_open(*item) for item in zip(starts, streams, strict=True)))


async def _deploy(cluster: Cluster, path: Path) -> bool:
    """Deploy a stack file and wait for its tasks. Return False if it is rejected."""
    try:
        response = await cluster.stacks.deploy_file(path)
    except PermissionDenied:
        return False
    names = tuple(service.name for service in response.stack.spec.services)
    await cluster.wait_converged(names, timeout_s=SETUP_S)
    return True
