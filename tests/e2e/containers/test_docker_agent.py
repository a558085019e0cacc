"""An agent process with a Docker engine, and how it reports the engine's status."""

from __future__ import annotations

import asyncio
import functools
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.domain.base import SECOND_NS, TaskId, replace
from skep.domain.messages.session import FileDependency, FileKind
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import HealthCheck
from skep.domain.spec.storage import FileReference
from skep.domain.tasktext import reveal
from skep.runtime.disk import RealDisk
from skep.worker.agent.outages import OutageMonitor
from skep.worker.engine.docker.adapters.files import RUN_DIR, unmount_tmpfs
from tests.e2e.dockerbench import Bench, assignment, eventually, on_bench
from tests.support.agent_process import agent_process, fake_leader, until
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd, unavailable_reason

NODE_ID = "w1dockeragent"
FAST = HealthCheck(interval_ns=SECOND_NS // 10)


@pytest.fixture(scope="module")
def docker() -> Iterator[Dockerd]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as engine:
        check = 'HEALTHCHECK CMD ["test", "-e", "/run/secrets/pw"]'
        engine.build_image("skep-test/checked:1", f"FROM {BUSYBOX}", check)
        yield engine


def test_containers_outlive_their_agent_and_are_adopted(tmp_path: Path, docker: Dockerd) -> None:
    async def body() -> None:
        disk = RealDisk(tmp_path / "leader")
        leader = fake_leader(tmp_path, disk)
        secret = FileReference(name="pw", id="pw")
        leader.files = {
            "pw": FileDependency(id="pw", name="pw", kind=FileKind.SECRET, data=b"secret\n")
        }
        assignments = [
            assignment(
                *("t1", "sleep", "1000"),
                image="skep-test/checked:1",
                health=FAST,
                secrets=(secret,),
            ),
            assignment("t2", "sleep", "1000"),
            assignment("t3", "/nosuch"),
        ]
        # A slot never has two running tasks on one node.
        assignments = [
            replace(assigned, task=replace(assigned.task, slot=slot))
            for slot, assigned in enumerate(assignments, 1)
        ]
        leader.assignments = {assigned.task.id: assigned for assigned in assignments}
        listener = await leader.serve()
        settings = {"managers": [listener.address], "node_id": NODE_ID, "docker": docker.url}
        with agent_process(tmp_path, **settings) as agent:
            agent.start()
            await until("registered", lambda: leader.has_session)
            for name in ("t1", "t2"):
                await until(name, functools.partial(leader.is_in, name, TaskState.RUNNING))
            assert leader.stored[TaskId("t1")].reason is TaskReason.HEALTHY
            # Managers use this to decide how to update the service.
            assert leader.stored[TaskId("t1")].has_image_check
            assert not leader.stored[TaskId("t2")].has_image_check
            node_description = leader.registrations[-1].description
            assert node_description.engines == ("process", "docker")
            notes = dict(node_description.attributes)
            assert "missing" not in notes["docker.runtime"]
            await until("t3 failed", lambda: leader.state("t3") is TaskState.FAILED)
            status = leader.stored[TaskId("t3")]
            error = reveal(status.error)
            assert error == 'executable "/nosuch" not found in the image (exit code 127)'

            ids = [docker.inspect(name)["Id"] for name in ("web.1.t1", "web.2.t2")]
            agent.stop(signal.SIGKILL)
            await until("noticed", lambda: not leader.has_session)
            agent.start()
            await until("back", lambda: leader.has_session)
            docker.call("DELETE", "/containers/web.2.t2?force=1")
            await until("t2 failed", lambda: leader.state("t2") is TaskState.FAILED)
            assert leader.stored[TaskId("t2")].exit_code == 137
            assert reveal(leader.stored[TaskId("t2")].error).startswith("task: non-zero exit (137)")
            assert docker.inspect("web.1.t1")["Id"] == ids[0]
            assert leader.state("t1") is TaskState.RUNNING

            for name in ("t1", "t2", "t3"):
                await leader.set_desired_state(name, DesiredState.REMOVE)
            await until("t1 stopped", lambda: leader.state("t1") is TaskState.SHUTDOWN)
            await until("removed", lambda: docker.containers() == [])
            assert list((RUN_DIR / NODE_ID / "secrets").iterdir()) == []
            agent.stop(signal.SIGTERM)
        assert leader.problems == []
        await listener.close()
        disk.close()

    try:
        asyncio.run(body())
    finally:
        docker.clear()
        unmount_tmpfs(RUN_DIR / NODE_ID / "secrets")


def test_stopped_or_hung_engine_is_an_outage_until_it_returns(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        monitor = OutageMonitor(bench.env, {"docker": bench.engine.ping}, lambda outages: None)
        await bench.engine.ping()
        monitor.start(lambda: None)

        def get_reason() -> str:
            monitor.ping_soon("docker")
            outage = monitor.find("docker")
            return "" if outage is None else outage.reason

        docker.kill(signal.SIGKILL)
        await eventually(lambda: "cannot connect to the Docker engine at unix:" in get_reason())
        docker.start()
        await eventually(lambda: not get_reason())
        docker.pause()
        await eventually(lambda: get_reason() == "it does not respond")
        docker.resume()
        await eventually(lambda: not get_reason())
        monitor.stop()

    try:
        on_bench(tmp_path, docker, body)
    finally:
        docker.resume()
