"""Tests that the kernel kills tasks before system processes."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.ingress import ROUTER
from skep.domain.principal import Principal
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import HealthCheck, Resources
from skep.worker.engine.core.oom import choose_oom_score_adj
from skep.worker.engine.process.adapters.cgroup import detect
from tests.unit.worker.engine.process.adapters.harness import (
    GROUP,
    Harness,
    assignment,
    eventually,
    run_with_harness,
)

T1 = TaskId("t1")


@pytest.mark.parametrize(
    ("container", "is_deployer", "expected"),
    [
        (ContainerSpec(), False, 500),
        (ContainerSpec(network_mode="host"), False, None),
        (ContainerSpec(oom_score_adj=0), False, 0),
        (ContainerSpec(oom_score_adj=0), True, 500),
        (ContainerSpec(oom_score_adj=900), True, 900),
        (ContainerSpec(oom_score_adj=-5), True, -5),
    ],
)
def test_score(container: ContainerSpec, is_deployer: bool, expected: int | None) -> None:
    base = assignment("t1", "true")
    task = replace(base.spec.task, run=replace(base.spec.task.run, container=container))
    # The label identifies the router only in combination with the host network.
    spec = replace(base.spec, task=task, labels=((ROUTER, "true"),))
    assert (
        choose_oom_score_adj(
            replace(base, spec=spec, principal=Principal(user="anna", is_admin=not is_deployer))
        )
        == expected
    )


@pytest.mark.process
def test_extra_commands_get_the_score_but_the_shim_does_not(tmp_path: Path) -> None:
    async def body(harness: Harness) -> None:
        await harness.run("t1", "sleep", "1000")
        await harness.restart()
        check = HealthCheck(test=("CMD", "grep", "-qx", "500", "/proc/self/oom_score_adj"))
        assert await harness.engine.probe(T1, check) is None
        shim_score = Path(f"/proc/{harness.main('t1').shim_pid}/oom_score_adj").read_text()
        assert shim_score == Path("/proc/self/oom_score_adj").read_text()

    run_with_harness(tmp_path, body)


@pytest.mark.host
@pytest.mark.process
def test_task_is_killed_before_a_larger_daemon(tmp_path: Path) -> None:
    cgroups = detect(GROUP)
    if cgroups is None or int(Path("/proc/self/oom_score_adj").read_text()) > 0:
        pytest.skip("requires cgroups and an unadjusted OOM score")
    join = "".join(f"echo 0 >{path}/cgroup.procs; " for path in cgroups.paths(T1))

    async def body(harness: Harness) -> None:
        # The task's cgroup stands in for the node. Either process fits in it, but not both.
        hold = "import signal; a = b'x' * (45 << 20); print('up', flush=True); signal.pause()"
        limits = Resources(memory_bytes=128 << 20)
        await harness.run("t1", "/usr/bin/python3", "-c", hold, limits=limits)
        await eventually(lambda: "up" in harness.output("t1"))
        assert run_daemon() == 0
        assert (await harness.engine.wait(T1)).exit_code == 137

    def run_daemon() -> int:
        # This blocks the event loop, so the engine cannot clean up the cgroup concurrently.
        return subprocess.call(["sh", "-ec", f"{join}exec /usr/bin/python3 -c 'b\"x\" * (95<<20)'"])

    run_with_harness(tmp_path, body)
