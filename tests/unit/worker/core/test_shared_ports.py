"""A member without a check watches the ports of its shared network namespace."""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.listening import Listening
from skep.worker.core.listening import STARTUP_S
from tests.unit.worker.core.drivers import OPTIONAL, Server

SHARED = replace(OPTIONAL, ports=(80, 90), is_shared=True)
REQUIRED = replace(SHARED, wait_ns=None, is_required=True)


class Member(Server):
    def find(self, now: float, *open_ports: int) -> Listening:
        """Respond to the current watch, and return the new state. The task stays available."""
        super().find(now, *open_ports)
        assert self.status.is_available
        return self.status.listening


def test_health_never_waits_for_the_ports() -> None:
    task = Member(REQUIRED)
    assert task.summarize() == (Listening.AWAITED, True)
    assert task.find(1000.0) is Listening.AWAITED
    assert task.status.message == "nothing is listening on port 80 or 90"
    assert task.find(1001.0, 80) is Listening.YES
    assert task.find(1002.0) is Listening.STOPPED


def test_the_first_task_finds_out_which_ports_are_used() -> None:
    task = Member(SHARED)
    assert task.find(1.0, 80) is Listening.YES
    assert task.find(2.0, 80, 90) is Listening.YES
    assert task.status.open_ports == (80, 90)


def test_an_unused_port_delays_nothing() -> None:
    task = Member(replace(SHARED, expected_ports=(80,)))
    assert task.find(1.0, 80) is Listening.YES
    assert task.find(STARTUP_S, 80) is Listening.YES
    assert task.watch is not None
    assert (task.watch.ports, task.watch.timeout_s) == ((80, 90), None)


def test_the_listener_of_another_member_is_not_enough() -> None:
    for now, ports in ((3.0, (80, 90)), (STARTUP_S, (80,))):
        task = Member(replace(REQUIRED, expected_ports=(80, 90)))
        assert task.find(2.0, 80) is Listening.AWAITED
        assert task.status.message == "nothing is listening on port 90"
        assert task.find(now, *ports) is Listening.YES


def test_the_wait_ends_unless_it_is_required() -> None:
    task = Member(SHARED)
    assert (task.find(2.0), task.find(30.0)) == (Listening.AWAITED, Listening.WAIVED)
    assert task.find(40.0, 90) is Listening.YES
    task = Member(REQUIRED)
    task.reassign(5.0, SHARED)
    assert task.find(5.0) is Listening.WAIVED


def test_an_owner_that_gains_a_dependent_stops_waiting_for_its_ports() -> None:
    task = Member(replace(SHARED, is_shared=False))
    assert task.summarize() == (Listening.AWAITED, False)
    task.reassign(1.0, SHARED)
    assert task.summarize() == (Listening.AWAITED, True)
