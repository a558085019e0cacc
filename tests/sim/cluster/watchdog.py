"""Stands in for the scripts of `skep.worker.adapters.watchdog`, which outlive the agent.

A task is killed at the end of its grace period, which is the latest that a script allows. The kill
always works, because fencing is guaranteed only on a machine that can stop its processes.
"""

from __future__ import annotations

from functools import partial

from skep.domain.base import SECOND_NS
from skep.worker.adapters.watchdog import EXTRA_DELAY_S
from skep.worker.session import leader_contact
from tests.sim.cluster.machine import Worker

PERIOD_S = 1.0


def start_watchdog(worker: Worker) -> None:
    """From now on, kill the exclusive tasks that a machine's agent has not fenced in time."""
    for assignment in worker.host.assignments():
        spec = assignment.spec.task
        if not spec.is_exclusive:
            continue
        limit_s = ((spec.stop_after_disconnect_ns or 0) + spec.run.stop_grace_ns) / SECOND_NS
        if _read_silence_s(worker) >= limit_s + EXTRA_DELAY_S:
            worker.world.trace.note("engine", f"{worker.name} fences {assignment.task.id}")
            worker.host.crash(assignment.task.id, "killed by its watchdog")
    worker.world.after(PERIOD_S, partial(start_watchdog, worker))


def _read_silence_s(worker: Worker) -> float:
    content = worker.agent.disk.content(leader_contact.PATH)
    lines = bytes(content.visible).rpartition(b"\n")[0].split() if content else []
    try:
        return worker.world.now() - float(lines[-1])
    except (IndexError, ValueError):  # A power loss may have torn the file.
        return worker.world.now()
