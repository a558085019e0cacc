"""A process task that waits to replace another is rejected if it could not have started."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.base import replace
from skep.domain.messages.session import Assignment
from skep.domain.rows.states import DesiredState
from skep.domain.tasktext import reveal
from skep.errors import Rejected
from skep.worker.engine.core.executables import has_handler
from skep.worker.engine.process.adapters.prepare import TaskDefaults
from skep.worker.storage.adapters.storage import Storage
from skep.worker.storage.core.driver import DriverPlaces
from tests.unit.worker.engine.process.adapters.harness import (
    NODE,
    Harness,
    assignment,
    run_with_harness,
    with_volume,
)

pytestmark = [pytest.mark.slow, pytest.mark.process]


def waiting(new: Assignment) -> Assignment:
    return replace(new, task=replace(new.task, desired_state=DesiredState.READY))


@pytest.mark.parametrize(
    ("content", "said"),
    [
        (b"#!/usr/bin/env sh\n", ""),
        (b"true\n", ""),
        (b"#!/bin/sh\r\n", "Windows line endings"),
        (b"#! /bin/nosuch -e\n", "needs the interpreter /bin/nosuch"),
        (b"#!/usr/bin/env nosuch\n", "needs the interpreter nosuch"),
    ],
)
def test_interpreter_is_checked(tmp_path: Path, content: bytes, said: str) -> None:
    script = tmp_path / "script"
    script.write_bytes(content)
    script.chmod(0o755)

    async def body(harness: Harness) -> None:
        new = waiting(assignment("t1", str(script)))
        if not said:
            await harness.engine.prepare(new, NODE)
            return
        with pytest.raises(Rejected) as caught:
            await harness.engine.prepare(new, NODE)
        assert said in reveal(caught.value.args[0])

    run_with_harness(tmp_path / "engine", body)


@pytest.mark.host("root")
def test_mounts_and_working_directory_are_tried(tmp_path: Path, world_writable_dir: Path) -> None:
    (tmp_path / "volumes").mkdir()
    defaults = TaskDefaults("nobody", Storage(DriverPlaces(str(tmp_path), str(tmp_path))))
    target = world_writable_dir / "seen"

    async def body(harness: Harness) -> None:
        good = assignment("t1", "true", working_dir=str(target))
        await harness.engine.prepare(waiting(with_volume(good, target)), NODE)
        bad = assignment("t2", "true", working_dir=str(target / "nosuch"))
        with pytest.raises(Rejected) as caught:
            await harness.engine.prepare(waiting(with_volume(bad, target)), NODE)
        assert "nosuch" in reveal(caught.value.args[0])

    run_with_harness(tmp_path / "engine", body, defaults)


def test_registered_formats_are_recognized() -> None:
    handlers = ["enabled\noffset 1\nmagic 4142\nmask ffdf\n", "enabled\nextension .jar\n"]
    assert has_handler(b"-Ab", "/app", handlers)
    assert has_handler(b"", "/app.jar", handlers)
    assert not has_handler(b"AB", "/app", handlers)
