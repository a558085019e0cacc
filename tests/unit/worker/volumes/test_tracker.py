"""What lets a task use a host path that has changed since another task used it."""

from __future__ import annotations

import contextlib
import shutil

import pytest

from skep.domain.base import replace
from skep.domain.rows.copies import ExpectedCopy
from skep.domain.rows.stacks import HostPath
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import Mount, MountKind
from skep.worker.volumes.tracker import CopyBlocked
from tests.unit.worker.engine.process.adapters.harness import new_env
from tests.unit.worker.fakes import assignment, no_copies
from tests.unit.worker.volumes.inventory import Node, node, run

__all__ = ["node"]


@pytest.mark.parametrize("reason", ["", "confirmed", "recovered", "not in a stack"])
def test_a_first_writer_needs_a_reason_to_give_up_a_used_path(node: Node, reason: str) -> None:
    path = str(node.data)
    mounts = (Mount(kind=MountKind.BIND, source=path, target="/data"),)
    spec = ServiceSpec(name="web", task=TaskSpec(engine=DOCKER, run=RunSpec(mounts=mounts)))

    async def check() -> None:
        tracker = no_copies(new_env())
        tracker.inventories[DOCKER] = node.inventory
        accepted = (await node.claim(path),) * (reason == "confirmed")
        shutil.rmtree(path)
        checked = HostPath(service="web", path=path, accepted_ids=accepted)
        writer = replace(
            assignment(),
            spec=spec,
            host_paths=() if reason == "not in a stack" else (checked,),
            copies=(ExpectedCopy(name=path),) if reason == "recovered" else (),
        )
        # A recovery accepts a lost mount point, but still needs the directory.
        waits = reason in ("", "recovered")
        with pytest.raises(CopyBlocked, match="missing") if waits else contextlib.nullcontext():
            await tracker.before_prepare(writer)
        tracker.stop()
        assert bool(node.inventory.find_path_problem(path)) == (not reason)

    run(check)
