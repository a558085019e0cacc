"""A container that waits to replace another is rejected exactly if it could not have started."""

from __future__ import annotations

import io
import shutil
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.domain.base import TaskId, replace
from skep.domain.principal import UNKNOWN_PRINCIPAL
from skep.domain.rows.states import DesiredState
from skep.domain.spec.container import ContainerSpec
from skep.domain.spec.service import Resources
from skep.domain.spec.storage import Mount, MountKind
from skep.domain.tasktext import reveal
from skep.errors import Rejected, Retryable
from tests.e2e.dockerbench import NODE, Bench, assignment, on_bench
from tests.support import podman
from tests.support.dockerd import Dockerd, busybox_files, dockerd, unavailable_reason

pytestmark = [
    pytest.mark.skipif(podman.IS_ENABLED, reason="the expected messages are Docker's"),
]

IMAGE = "starts:1"
SCRIPT = b"#!/bin/sh\nexit 0\n"
DATA = Mount(kind=MountKind.VOLUME, source="data", target="/data")


def build_files() -> bytes:
    """Return busybox with some commands that work, and some that do not."""
    binary = Path(shutil.which("true") or "").read_bytes()
    files = {
        "app/good": (SCRIPT, 0o755),
        "app/private": (SCRIPT, 0o711),
        "app/crlf": (SCRIPT.replace(b"\n", b"\r\n"), 0o755),
        "app/bash": (b"#!/bin/bash\n", 0o755),
        "app/python": (b"#!/bin/env python3\n", 0o755),
        "app/plain": (b"exit 0\n", 0o755),
        "app/dynamic": (binary, 0o755),
        # The machine is 0, which stands for none.
        "app/foreign": (binary[:18] + bytes(2) + binary[20:], 0o755),
        "data/seeded": (SCRIPT, 0o755),
    }
    out = io.BytesIO(busybox_files())
    with tarfile.open(fileobj=out, mode="a") as tar:
        for name, (data, mode) in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(data), mode
            tar.addfile(entry, io.BytesIO(data))
    return out.getvalue()


@pytest.fixture(scope="module")
def docker() -> Iterator[Dockerd]:
    if reason := unavailable_reason():
        pytest.skip(reason)
    with dockerd() as engine:
        engine.make_image(IMAGE, build_files())
        yield engine


def options(**settings: Any) -> dict[str, Any]:
    return {"container": ContainerSpec(network_mode="none", **settings)}


CASES: dict[str, tuple[str, dict[str, Any], str]] = {
    "script": ("/app/good", {"user": "nobody", "on_network": True}, ""),
    "script in a volume": ("/data/seeded", {"mounts": (DATA,), "working_dir": "/data"}, ""),
    "init runs a plain script": ("/app/plain", options(init=True), ""),
    "no shebang": ("/app/plain", {}, "has no shebang line"),
    "line endings": ("/app/crlf", {}, "Windows line endings"),
    "interpreter": ("/app/bash", {}, "needs the interpreter /bin/bash"),
    "interpreter in PATH": ("/app/python", {}, "needs the interpreter python3"),
    "loader": ("/app/dynamic", {}, "needs the dynamic loader"),
    "architecture": ("/app/foreign", {}, "another architecture"),
    "unreadable script": ("/app/private", {"user": "nobody"}, "user cannot read"),
    "typo, with a volume": ("/app/god", {"mounts": (DATA,)}, "not found in the image"),
    "user": ("true", {"user": "nosuch"}, "user nosuch not found"),
    "group": ("true", {"user": "nobody:nosuch"}, "group nosuch not found"),
    "working directory": ("true", {"working_dir": "/etc/passwd"}, "not a directory"),
    "volume on a file": ("true", {"mounts": (replace(DATA, target="/app/good"),)}, "/app/good"),
    "mount point": (
        "true",
        {"mounts": (Mount(kind=MountKind.TMPFS, target="/proc/x"),)},
        "/proc/x",
    ),
    "CPUs": ("true", options(cpuset="4000"), "4000"),
    "memory": ("true", {"limits": Resources(memory_bytes=1 << 20)}, "memory"),
    "log driver": (
        "true",
        options(log_driver="syslog", log_options=(("syslog-address", "tcp://127.0.0.1:1"),)),
        "logging driver",
    ),
}


@pytest.mark.parametrize(("command", "settings", "said"), CASES.values(), ids=CASES.keys())
def test_preparation_predicts_the_start(
    tmp_path: Path, docker: Dockerd, command: str, settings: dict[str, Any], said: str
) -> None:
    async def body(bench: Bench) -> None:
        # The volumes of a deployer are not mounted before the start.
        new = replace(
            assignment("t1", command, image=IMAGE, **settings), principal=UNKNOWN_PRINCIPAL
        )
        waiting = replace(new, task=replace(new.task, desired_state=DesiredState.READY))
        try:
            await bench.engine.prepare(waiting, NODE)
        except (Rejected, Retryable) as error:
            assert said
            assert said in reveal(error.args[0])  # noqa: PT017
        else:
            assert not said
        await bench.engine.stop(TaskId("t1"))
        await bench.engine.remove(TaskId("t1"))
        assert bench.container_names() == []
        try:
            await bench.run("t2", command, image=IMAGE, **settings)
            has_run = (await bench.wait_for_exit("t2")).exit_code == 0
        except (Rejected, Retryable):
            has_run = False
        assert has_run is (not said)

    on_bench(tmp_path, docker, body)
