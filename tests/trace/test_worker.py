"""Traces of an agent. Each event is followed by the effects that it causes, indented.

A suffix such as `#5` is a task's status counter: five transitions or other updates since the task
was assigned.
"""

from __future__ import annotations

import textwrap

from skep.domain.rows.states import DesiredState
from skep.worker.core.events import Call
from skep.worker.engine.protocol import ExistingState
from tests.unit.worker.fakes import HEALTH, assignment
from tests.unit.worker.play import AgentDriver, existing, with_desired_state


def trace(text: str) -> str:
    return textwrap.dedent(text).strip("\n")


def test_lifecycle_of_published_task_with_health_check() -> None:
    driver = AgentDriver()
    web = assignment(is_published=True, health=HEALTH)
    driver.begin()
    driver.open_session("s1", 3)
    driver.now = 0.01
    driver.saved()
    driver.assign_all(web)
    driver.now = 0.02
    driver.done(Call.PREPARE, "t1")
    driver.started("t1")
    driver.now = 0.035
    driver.flush()
    driver.saved()
    driver.stored()
    driver.now = 1.02
    driver.due(Call.PROBE, "t1")
    driver.record_result("t1")
    driver.now = 1.05
    driver.flush()
    driver.saved()
    driver.stored()
    driver.now = 60.0
    driver.change(with_desired_state(web, DesiredState.SHUTDOWN))
    driver.now = 60.5
    driver.drained("t1")
    driver.now = 60.7
    driver.due(Call.DRAIN, "t1")
    driver.now = 61.7
    driver.done(Call.DRAIN, "t1")
    driver.now = 61.8
    driver.ended("t1", 143)
    driver.done(Call.STOP, "t1")
    driver.flush()
    driver.saved()
    driver.stored()
    driver.now = 90.0
    driver.change(with_desired_state(web, DesiredState.REMOVE))
    driver.done(Call.REMOVE, "t1")
    driver.flush()
    assert driver.text == trace(
        """
        0 the agent begins; its engine holds nothing
        0 the leader of term 3 opens session s1
            save term 3
        0.01 saved
            refuse terms below 3
        0.01 the leader assigns t1 (wanted running)
            t1: assigned -> accepted, assigned
            t1: accepted -> preparing, assigned
            prepare t1
            save at 0.035
        0.02 done: prepare t1
            t1: preparing -> ready, prepared
            t1: ready -> starting, start requested
            start t1
        0.02 done: start t1, pid 101
            wait t1
            probe t1 at 0.12
        0.035 time to save
            save t1 (wanted running), t1 starting #5
        0.035 saved
            report to s1: t1 starting #5
        0.035 the leader has stored batch 1
        1.02 time to probe t1
            probe t1
        1.02 the test of t1 says: healthy
            t1: starting -> running, healthy
            probe t1 at 2.02
            save at 1.02
        1.05 time to save
            save t1 running #6
        1.05 saved
            report to s1: t1 running #6
        1.05 the leader has stored batch 2
        60 the leader changes t1 (wanted shutdown)
            drain t1 at 67
            save at 60.025
        60.5 the leader says that t1 is drained
            drain t1 at 60.7
        60.7 time to drain t1
            drain t1
            stop t1 at 70.7
        61.7 done: drain t1
            stop t1
        61.8 t1 ends with 143
        61.8 done: stop t1
            t1: running -> shutdown, stopped
        61.8 time to save
            save t1 (wanted shutdown), t1 shutdown #7
        61.8 saved
            report to s1: t1 shutdown #7
        61.8 the leader has stored batch 3
        90 the leader changes t1 (wanted remove)
            remove t1
            save at 90.025
        90 done: remove t1
            forget t1
        90 time to save
            save no t1
        """
    )


def test_restarted_agent_adopts_running_tasks() -> None:
    before = AgentDriver()
    tasks = [assignment("runs"), assignment("ended")]
    before.quickly_run(*tasks)
    driver = AgentDriver(before.disk)
    driver.now = 100.0
    driver.begin(
        existing("runs", ExistingState.RUNNING),
        existing("ended", ExistingState.ENDED, exit_code=7),
        existing("orphan", ExistingState.RUNNING, pid=102),
    )
    driver.open_session("s2", 1)
    driver.now = 100.005
    driver.saved()
    driver.stored()
    driver.assign_all(*tasks)
    driver.ended("orphan", 143)
    driver.done(Call.STOP, "orphan")
    driver.done(Call.REMOVE, "orphan")
    driver.now = 101.0
    driver.flush()
    driver.saved()
    assert driver.text == trace(
        """
        100 the agent begins; its engine holds runs running, ended ended, orphan running
            ended: running -> failed, process exited
            save at 100
            wait runs
            save term 1, ended failed #6, runs running #5
        100 the leader of term 1 opens session s2
        100.005 saved
            report to s2: ended failed #6, runs running #5
        100.005 the leader has stored batch 1
        100.005 the leader assigns runs (wanted running), ended (wanted running)
            wait orphan
            orphan: starting -> running, started
            stop orphan
        100.005 orphan ends with 143
        100.005 done: stop orphan
            orphan: running -> shutdown, stopped
            remove orphan
        100.005 done: remove orphan
            forget orphan
        101 time to save
            save no orphan
        101 saved
        """
    )


def test_agent_rejects_old_leader_after_leader_change() -> None:
    driver = AgentDriver()
    web = assignment()
    driver.quickly_run(web)
    driver.now = 10.0
    driver.lose_session()
    driver.now = 11.0
    driver.ended("t1", 1, "it broke")
    driver.now = 11.025
    driver.flush()
    driver.saved()
    driver.now = 12.0
    driver.open_session("s2", 2)
    driver.assign_all(web)
    driver.saved()
    driver.stored()
    driver.now = 13.0
    driver.open_session("s3", 1)
    driver.assign_all(assignment("t9"))
    assert driver.text == trace(
        """
        10 the session is lost
        11 t1 ends with 1
            t1: running -> failed, process exited
            save at 11
        11.025 time to save
            save t1 failed #6
        11.025 saved
        12 the leader of term 2 opens session s2
            save term 2
        12 the leader assigns t1 (wanted running)
        12 saved
            refuse terms below 2
            report to s2: t1 failed #6
        12 the leader has stored batch 2
        13 the leader of term 1 opens session s3
            leave s3: stale leader term 1: already accepted term 2
        13 the leader assigns t9 (wanted running)
        """
    )


def test_reconnected_worker_stops_replaced_tasks() -> None:
    driver = AgentDriver()
    stays, replaced = assignment("stays"), assignment("replaced", is_published=True)
    driver.quickly_run(stays, replaced)
    driver.now = 10.0
    driver.lose_session()
    driver.now = 40.0
    driver.open_session("s2", 1)
    driver.assign_all(stays)
    driver.now = 40.1
    driver.ended("replaced", 143)
    driver.done(Call.STOP, "replaced")
    driver.done(Call.REMOVE, "replaced")
    driver.flush()
    driver.saved()
    assert driver.text == trace(
        """
        10 the session is lost
        40 the leader of term 1 opens session s2
            report to s2: stays running #5, replaced running #5
        40 the leader assigns stays (wanted running)
            stop replaced
            save at 40.025
        40.1 replaced ends with 143
        40.1 done: stop replaced
            replaced: running -> shutdown, stopped
            remove replaced
        40.1 done: remove replaced
            forget replaced
        40.1 time to save
            save no replaced
        40.1 saved
        """
    )
