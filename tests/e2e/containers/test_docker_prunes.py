"""An engine gives up a relative mount's volume once it no longer needs it, and cannot prune it."""

from __future__ import annotations

import asyncio
import signal
import subprocess
from pathlib import Path
from urllib.parse import quote

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.rows.copies import LocalCopy
from skep.domain.spec.service import DOCKER
from skep.domain.spec.stopping import StopPolicy
from skep.domain.spec.storage import Mount, MountKind, ProjectMount
from skep.errors import Rejected
from skep.worker.storage.core.copies import find_foreign_use, find_foreign_writer
from tests.e2e.dockerbench import NODE, Bench, assignment, docker, eventually, on_bench
from tests.support import podman
from tests.support.dockerd import Dockerd

__all__ = ["docker"]

NAMED = Mount(kind=MountKind.VOLUME, source="data", target="/data", is_no_copy=True)
RELATIVE = replace(NAMED, project=ProjectMount(path="data", root="data"))


def prune(docker: Dockerd) -> None:
    has_filter = not podman.IS_ENABLED and docker.get("/version")["ApiVersion"] >= "1.42"
    filters = quote('{"all": ["true"]}' if has_filter else "{}")
    docker.call("POST", "/volumes/create", {"Name": "unused"})
    docker.call("POST", "/containers/prune")
    docker.call("POST", f"/volumes/prune?filters={filters}")
    assert "unused" not in [volume["Name"] for volume in docker.get("/volumes")["Volumes"] or ()]


def test_volume_is_handed_from_the_engine_to_a_waiting_task(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        old, new, volumes = TaskId("old"), TaskId("new"), bench.engine.volumes
        script = "echo old >/data/f; until test -e /data/stop; do sleep 0.1; done"
        await bench.engine.prepare(assignment(old, "sh", "-c", script, mounts=(NAMED,)), NODE)
        (on_disk,) = await volumes.find(("data",), is_complete=False)
        await volumes.protect(on_disk, (old,))
        await bench.engine.start(old)
        command = ("sh", "-c", "echo new >>/data/f")
        await bench.engine.prepare(assignment(new, *command, mounts=(RELATIVE,)), NODE)
        await volumes.protect(on_disk, (new,))
        Path(on_disk.directory, "stop").touch()
        await bench.wait_for_final_exit(old)

        await volumes.protect(on_disk, (new,))
        await bench.engine.start(new)
        await bench.wait_for_final_exit(new)
        prune(docker)
        docker.kill(signal.SIGTERM)
        docker.start()
        prune(docker)
        (on_disk,) = await volumes.find((), is_complete=True)
        reader = await bench.run("reader", "cat", "/data/f", mounts=(NAMED,))
        await bench.wait_for_final_exit(reader)
        assert bench.output(reader) == "old\nnew\n"
        for task_id in (old, new):
            await bench.engine.remove(task_id)
        await bench.engine.remove_volume("data")
        assert not Path(on_disk.directory).parent.exists()

    on_bench(tmp_path, docker, body)


def test_volume_can_be_created_again_after_its_data_was_moved_away(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        volumes = bench.engine.volumes
        await volumes.create(RELATIVE)
        (on_disk,) = await volumes.find(("data",), is_complete=False)
        await volumes.protect(on_disk, ())
        data = Path(await volumes.locate("data"))
        (data / "old").touch()
        saved = data.rename(data.with_name("saved"))

        await volumes.create(RELATIVE)
        await bench.wait_for_final_exit(
            await bench.run("writer", "touch", "/data/new", mounts=(RELATIVE,))
        )
        assert [path.name for path in (*saved.iterdir(), *data.iterdir())] == ["old", "new"]
        await bench.engine.remove_volume("data")

    on_bench(tmp_path, docker, body)


@pytest.mark.parametrize("subpath", ["", "sub"])
def test_container_with_volumes_from_a_task_blocks_writers_and_jobs(
    tmp_path: Path, docker: Dockerd, subpath: str
) -> None:
    async def body(bench: Bench) -> None:
        volumes = bench.engine.volumes
        await volumes.create(RELATIVE)
        await volumes.protect((await volumes.find(("data",), is_complete=False))[0], ())
        copy = LocalCopy(name="data", engine=DOCKER, directory=await volumes.locate("data"))
        task_id = await bench.run(
            "t1", "sleep", "1000", mounts=(replace(RELATIVE, subpath=subpath),)
        )
        (task,) = docker.get("/containers/json")

        async def find_blockers() -> tuple[str, str]:
            return (
                find_foreign_writer(await volumes.list_foreign_mounts(("data",)), copy, "db.1"),
                find_foreign_use(await volumes.list_foreign_mounts(()), "data", copy.directory),
            )

        try:
            # Like a monitoring agent, this container gets the node's mounts below a directory.
            host = {"Binds": ["/run:/host/run"], "NetworkMode": "none"}
            config = {"Image": task["Image"], "Cmd": ["sleep", "1000"], "HostConfig": host}
            docker.call("POST", "/containers/create?name=monitor", config)
            docker.call("POST", "/containers/monitor/start")
            assert await find_blockers() == ("", "")
            for mode in ("ro", "rw"):
                assert (await find_blockers())[0] == ""
                host = {"VolumesFrom": [f"{task['Id']}:{mode}"], "NetworkMode": "none"}
                config = {"Image": task["Image"], "Cmd": ["sleep", "1000"], "HostConfig": host}
                docker.call("POST", f"/containers/create?name={mode}", config)
                docker.call("POST", f"/containers/{mode}/start")
                assert "Skep does not manage" in (await find_blockers())[1]
            await bench.engine.stop(task_id, StopPolicy(signal="SIGKILL", grace_ns=0))
            await bench.engine.remove(task_id)
            writer_id = docker.get("/containers/rw/json")["Id"]
            assert f"'docker stop {writer_id[:12]}'" in (await find_blockers())[0]
        finally:
            for container in docker.get("/containers/json"):
                docker.call("DELETE", f"/containers/{container['Id']}?force=1")
            await bench.engine.remove_volume("data")
        assert await find_blockers() == ("", "")

    on_bench(tmp_path, docker, body)


@pytest.mark.skipif(podman.IS_ENABLED, reason="Podman's database records its data root")
def test_waiting_task_does_not_start_in_the_previous_data_root(
    tmp_path: Path, docker: Dockerd
) -> None:
    async def body(bench: Bench) -> None:
        watch = bench.engine.watch
        await bench.engine.prepare(assignment("t1", "true", mounts=(RELATIVE,)), NODE)
        docker.kill(signal.SIGTERM)
        await eventually(lambda: watch.unavailable_since is not None)
        previous, docker.data = docker.data, docker.data.with_name("moved")
        await asyncio.to_thread(subprocess.run, ("cp", "-a", previous, docker.data), check=True)
        docker.start()
        await eventually(lambda: watch.unavailable_since is None)
        with pytest.raises(Rejected, match="data root has moved"):
            await bench.engine.start(TaskId("t1"))
        await bench.engine.remove(TaskId("t1"))

    on_bench(tmp_path, docker, body)
