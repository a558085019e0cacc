"""Ablations of the rules that make the kernel, and not the engine, the judge of what runs."""

from __future__ import annotations

import pytest

from skep.manager.orchestration.orchestrator.core import snapshot
from skep.worker.core import task
from skep.worker.engine import supervision
from skep.worker.storage.core import copies
from skep.worker.volumes.tracker import StrayTasks
from tests.sim.ablations.ablation import Ablation
from tests.sim.scenarios.processes import (
    ALIVE_BUT_FINISHED,
    DEAD_BUT_SERVING,
    NOT_STOPPED,
    REPEATED,
)

_OVERLAP = ("second writer", "alongside")


def _ask_engine_about_exits(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(supervision, "wait_for_exit", lambda _clock, _, container: container.wait())


def _signal_through_engine(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        supervision, "send_signal", lambda _clock, _, container, number: container.signal(number)
    )


async def _find_nothing(*_: object) -> str:
    return ""


PROCESSES = {
    "an exit is reported while the engine is unavailable": Ablation(
        _ask_engine_about_exits, "unavailable-engine", range(1), (DEAD_BUT_SERVING,)
    ),
    "a task that its engine has forgotten is not finished": Ablation(
        _ask_engine_about_exits, "forgetful-engine", range(1), (ALIVE_BUT_FINISHED,)
    ),
    "a task that its engine has forgotten is replaced": Ablation(
        lambda patch: patch.setattr(snapshot, "_find_unlisted", lambda _: None),
        "forgetful-engine",
        range(1),
        (NOT_STOPPED,),
    ),
    "a task is stopped without its engine": Ablation(
        _signal_through_engine, "unavailable-engine", range(1), (NOT_STOPPED,)
    ),
    "a job waits for its exit code": Ablation(
        lambda patch: patch.setattr(task, "needs_exit_code", lambda _: False),
        "unavailable-engine",
        range(1),
        (REPEATED,),
    ),
    "a writer waits for the processes of a finished task": Ablation(
        lambda patch: patch.setattr(StrayTasks, "find_before_start", _find_nothing),
        "stray-writers",
        range(1),
        _OVERLAP,
    ),
    "a writer waits for a container that nothing has a record of": Ablation(
        lambda patch: patch.setattr(copies, "find_foreign_writer", lambda *_: ""),
        "stray-writers",
        range(1),
        _OVERLAP,
    ),
}
