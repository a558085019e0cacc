"""A task's lifecycle from pull to removal, with a real agent, Docker engine and authenticated
registry.
"""

from __future__ import annotations

import asyncio
import json
import os
import urllib.request
from pathlib import Path

from skep.api import codec
from skep.domain.base import TaskId, replace
from skep.domain.messages.session import (
    Assignment,
    LeaderMessage,
    LogMessage,
    LogStreamRequest,
    RegistryCredentials,
    TaskLogRequest,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.service import Resources
from skep.domain.tasktext import reveal
from skep.explain.conditions import describe_status
from skep.runtime.disk import RealDisk
from skep.runtime.env import Stream
from tests.e2e.dockerbench import assignment, docker
from tests.support.agent_process import AgentProcess, agent_process, fake_leader, until
from tests.support.dockerd import Dockerd
from tests.support.images import make_image
from tests.support.ports import find_free_port
from tests.support.registry import Registry, serving
from tests.unit.worker.fakes import FakeLeader

__all__ = ["docker"]


T1 = TaskId("t1")
# The first command is OOM-killed.
SCRIPT = "{ tail /dev/zero; } 2>/dev/null; echo ready; exec sleep 1000"


def scrape_metrics(port: int) -> list[str]:
    with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics", timeout=10) as response:
        return [line for line in response.read().decode().splitlines() if line[:1] != "#"]


def as_assigned(original: Assignment) -> Assignment:
    return replace(
        original, task=replace(original.task, status=TaskStatus(state=TaskState.ASSIGNED))
    )


def message(leader: FakeLeader) -> str:
    status = leader.stored.get(T1)
    return reveal(describe_status(status)) if status else ""


def test_private_image_pull_progress_metrics_and_logs(tmp_path: Path, docker: Dockerd) -> None:
    registry = Registry(auth="token", users={"keeper": "honey"})
    image = make_image({"big": os.urandom(4_000_000)}, Cmd=["sh", "-c", SCRIPT])
    metrics = find_free_port()

    async def follow(leader: FakeLeader, agent: AgentProcess) -> None:
        await until(
            "missing credentials are reported",
            lambda: "requires authentication; run 'skep" in message(leader),
        )
        assert "skep registry login 127.0.0.1:" in message(leader)
        registry.bytes_per_s = 1_000_000
        leader.logins = (
            RegistryCredentials(server=registry.server, username="keeper", password="honey"),
        )
        await leader.hang_up()
        await until("pull progress is reported", lambda: "% of 5." in message(leader))
        await until("the task is running", lambda: leader.is_in("t1", TaskState.RUNNING))
        record = json.loads((tmp_path / "agent" / "images.json").read_text())
        assert [entry["id"] for entry in record["images"]] == [image.id]
        lines = await asyncio.to_thread(scrape_metrics, metrics)
        labels = '{service="web",slot="3",task="t1"}'
        samples = dict(line.rsplit(" ", 1) for line in lines if labels in line)
        assert float(samples[f"skep_task_memory_bytes{labels}"]) > 0
        assert float(samples[f"skep_task_pids{labels}"]) >= 1
        assert "honey" not in agent.log

    async def body() -> None:
        disk = RealDisk(tmp_path / "leader")
        leader = fake_leader(tmp_path, disk)
        output = bytearray()

        async def publish(stream: Stream) -> None:
            while (frame := await stream.receive()) is not None:
                page = codec.decode(LogMessage, frame).page
                for line in page.lines if page else ():
                    output.extend(line.text)

        leader.extra_streams["skep.v1.Workers/PublishLogs"] = publish
        async with serving(registry):
            name = registry.put("team/web", "1", image)
            limits = Resources(memory_bytes=32 << 20)
            leader.assignments = {T1: as_assigned(assignment("t1", image=name, limits=limits))}
            listener = await leader.serve()
            changes = {"docker": docker.url, "metrics": f"127.0.0.1:{metrics}"}
            with agent_process(tmp_path, managers=[listener.address], **changes) as agent:
                agent.start()
                await follow(leader, agent)
                order = LogStreamRequest(
                    stream_id="o1",
                    tasks=(TaskLogRequest(task_id=T1),),
                    follow=True,
                    principal=CLUSTER_PRINCIPAL,
                )
                await leader.send(LeaderMessage(logs=order))
                await until("the logs arrive", lambda: bytes(output) == b"ready")
                await until("a kill is reported", lambda: leader.stored[T1].memory_kills == 1)
                kills = 'skep_task_memory_kills_total{service="web",slot="3",task="t1"} 1.0'
                assert kills in await asyncio.to_thread(scrape_metrics, metrics)
                await leader.set_desired_state("t1", DesiredState.REMOVE)
                await until("the task has stopped", lambda: leader.is_in("t1", TaskState.SHUTDOWN))
                await until("the container is removed", lambda: docker.containers() == [])
            await listener.close()
        assert leader.problems == []
        disk.close()

    asyncio.run(body())
