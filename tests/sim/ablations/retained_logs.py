"""Ablations of the safeguards for the logs of removed tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

import pytest

from skep.domain.messages.session import LeaderMessage
from skep.manager.orchestration.dispatcher.session import Session
from skep.worker.agent import log_capture
from skep.worker.agent.retained_logs import RetainedLogs
from skep.worker.core import agent, stopping
from skep.worker.core.start_blockers import start_blocker
from skep.worker.core.task import TaskMachine
from tests.sim.ablations.ablation import Ablation


def _no_copies(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(log_capture.LogCapture, "_describe", lambda *_: None)


def _no_recorded_origin(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(stopping, "origin_of_orphan", lambda _: None)


def _no_deadline(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(log_capture, "COPY_DEADLINE_S", 1e6)


def _start_after_removal(patch: pytest.MonkeyPatch) -> None:
    """Start a task only once its node has removed the tasks that are no longer assigned."""

    def wait(new: TaskMachine, machines: Iterable[TaskMachine], *more: Any, **named: Any) -> str:
        if any(machine.is_dropped for machine in machines):
            return "waiting for a removal"
        return start_blocker(new, machines, *more, **named)

    patch.setattr(agent, "start_blocker", wait)


def _no_query_in_new_session(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RetainedLogs, "open_session", lambda _: None)


def _copies_for_removed_owners(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RetainedLogs, "is_removed", lambda *_: False)


def _reverted_leader_responds(patch: pytest.MonkeyPatch) -> None:
    send = Session.send

    def send_anyway(self: Session, message: LeaderMessage) -> None:
        if message.log_directive is None:
            send(self, message)
        else:
            self._messages.append(message)
            self._wake.set()

    patch.setattr(Session, "send", send_anyway)


def _ablate(remove: Callable[[pytest.MonkeyPatch], None], *words: str) -> Ablation:
    return Ablation(remove, "retained-logs", range(2), words)


RETAINED_LOGS = {
    "logs are copied before their tasks are removed": _ablate(_no_copies, "are not retained"),
    "engines record the origin of a log": _ablate(_no_recorded_origin, "are not retained"),
    "a copy of a log has a deadline": _ablate(_no_deadline, "although its copy hangs"),
    "no task waits for a copy of a log": _ablate(_start_after_removal, "the replacement starts"),
    "a removed owner's logs are not copied": _ablate(
        _copies_for_removed_owners, "although its owner was removed", "still retained"
    ),
    "reverted managers delete no logs": _ablate(_reverted_leader_responds, "are not retained"),
    "every session queries the owners of logs": _ablate(_no_query_in_new_session, "still retained"),
}
