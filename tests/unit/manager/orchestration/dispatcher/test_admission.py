"""Admission when several machines have the same node key, and administrator overrides."""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import AcceptDuplicateRequest, DismissDuplicateRequest
from skep.domain.messages.joining import FORMER_NODE
from skep.domain.messages.session import START_IDS_LIMIT, Heartbeat, MachineClaim, WorkerMessage
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, NodeDescription, NodeState
from skep.errors import DUPLICATE, CallError, Code, Rejected
from skep.manager.api.control.core.duplicates import accept_duplicate, dismiss_duplicate
from skep.manager.orchestration.dispatcher.core import machines
from skep.manager.orchestration.dispatcher.core.duplicates import OVERLAP_S
from skep.manager.orchestration.dispatcher.core.liveness import GRACE_S
from tests.unit.manager.orchestration.dispatcher.sessions import Setup, hello, with_setup
from tests.unit.manager.streams import FakeStream


@dataclass(frozen=True)
class Host:
    """An agent process.

    Each letter of `starts` is a start ID.
    """

    address: str
    fingerprint: str
    starts: str
    boot_id: str = "another boot"

    @property
    def claim(self) -> MachineClaim:
        return MachineClaim(
            fingerprint=self.fingerprint, start_ids=tuple(self.starts), address=self.address
        )

    @property
    def hello(self) -> WorkerMessage:
        attributes = ((BOOT_ATTRIBUTE, self.boot_id),)
        return hello(
            description=NodeDescription(hostname="w1", address=self.address, attributes=attributes),
            instance_id=f"{self.starts} at {self.address}",
            machine=self.claim,
        )


ORIGINAL = Host("10.0.0.1", "f", "ab", "first boot")
COPY = Host("10.0.0.2", "g", "abx")
EXACT_COPY = Host("10.0.0.2", "f", "abx")


async def admit(setup: Setup, host: Host) -> FakeStream:
    stream, served = setup.open(host.hello)
    await asyncio.sleep(0.1)
    assert not served.done(), served.exception()
    return stream


async def go_down(setup: Setup, stream: FakeStream) -> None:
    stream.hang_up()
    await asyncio.sleep(GRACE_S + 1.0)
    assert setup.node().state is NodeState.DOWN


async def run_alongside(setup: Setup, stream: FakeStream, host: Host) -> None:
    for number in range(int(OVERLAP_S) + 2):
        await asyncio.sleep(1.0)
        stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=number)))
        await asyncio.sleep(0.01)
        await setup.expect_rejection(host.hello)


async def accept(setup: Setup, duplicate: str = "", *, force: bool = False) -> None:
    request = AcceptDuplicateRequest(request_id="r", ref="w1", duplicate=duplicate, force=force)
    await setup.store.update(
        partial(accept_duplicate, request=request, new_id=setup.env.ids.new_id)
    )


def duplicates(setup: Setup) -> list[str]:
    return [duplicate.machine.address for duplicate in setup.node().duplicates]


@pytest.mark.slow
@pytest.mark.parametrize(
    "later",
    [
        pytest.param(Host("10.0.0.1", "f", "abc"), id="reboot"),
        pytest.param(Host("10.0.0.9", "f", "abc"), id="new address"),
        pytest.param(Host("10.0.0.2", "f", "abc"), id="the copy's address"),
        pytest.param(Host("10.0.0.1", "h", "abc"), id="new disk"),
        pytest.param(Host("10.0.0.1", "f", "c"), id="lost lineage"),
        pytest.param(Host("10.0.0.1", "f", "ab"), id="full disk"),
    ],
)
@pytest.mark.parametrize("copy", [COPY, EXACT_COPY], ids=("copy", "exact copy"))
def test_a_duplicate_never_locks_out_the_original(copy: Host, later: Host) -> None:
    async def body(setup: Setup) -> None:
        stream = await admit(setup, ORIGINAL)
        await run_alongside(setup, stream, copy)
        await go_down(setup, stream)
        await admit(setup, later)
        assert setup.node().description.address == later.address
        assert duplicates(setup) == [copy.address]

    with_setup(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("original", "copy", "later"),
    [
        pytest.param(ORIGINAL, COPY, COPY, id="same process"),
        pytest.param(ORIGINAL, COPY, Host("10.0.0.1", "g", "y"), id="lost lineage"),
        pytest.param(ORIGINAL, EXACT_COPY, Host("10.0.0.3", "f", "abxy"), id="new address"),
        pytest.param(ORIGINAL, EXACT_COPY, Host("10.0.0.1", "f", "abxy"), id="node's address"),
        pytest.param(ORIGINAL, Host("10.0.0.2", "f", "ab"), Host("10.0.0.2", "f", "ab"), id="full"),
    ],
)
def test_duplicate_stays_locked_out(original: Host, copy: Host, later: Host) -> None:
    async def body(setup: Setup) -> None:
        stream = await admit(setup, original)
        await run_alongside(setup, stream, copy)
        await go_down(setup, stream)
        await asyncio.sleep(75.0)
        assert DUPLICATE in (await setup.expect_rejection(later.hello)).details
        assert setup.node().state is NodeState.DOWN
        assert duplicates(setup) == [later.address]

    with_setup(body)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [COPY, Host("10.0.0.2", "f", "ax"), Host("10.0.0.1", "g", "ax")])
def test_a_copy_is_recognized_while_the_original_is_down(copy: Host) -> None:
    async def body(setup: Setup) -> None:
        await go_down(setup, await admit(setup, ORIGINAL))
        assert DUPLICATE in (await setup.expect_rejection(copy.hello)).details
        version = setup.store.version
        await setup.expect_rejection(copy.hello)
        assert setup.store.version == version
        await admit(setup, ORIGINAL)

    with_setup(body)


def test_a_new_address_is_admitted_before_the_node_is_down_only_without_a_reboot() -> None:
    async def body(setup: Setup) -> None:
        (await admit(setup, ORIGINAL)).hang_up()
        await asyncio.sleep(0.1)
        assert (await setup.expect_rejection(EXACT_COPY.hello)).code is Code.UNAVAILABLE
        await admit(setup, Host("10.0.0.9", "f", "abc", ORIGINAL.boot_id))
        assert not duplicates(setup)

    with_setup(body)


def test_a_late_request_of_an_exited_agent_is_not_a_duplicate() -> None:
    async def body(setup: Setup) -> None:
        stream = await admit(setup, Host("10.0.0.1", "f", "abc"))
        await setup.expect_rejection(ORIGINAL.hello)
        for number in range(20):
            await asyncio.sleep(1.0)
            stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=number)))
        assert not duplicates(setup)

    with_setup(body)


@pytest.mark.parametrize("fingerprint", ["f", ""])
def test_original_reclaims_node_from_exact_copy(fingerprint: str) -> None:
    original = Host("10.0.0.1", fingerprint, "a", "first boot")
    copy = Host("10.0.0.2", fingerprint, "ax")

    async def body(setup: Setup) -> None:
        await go_down(setup, await admit(setup, original))
        stream = await admit(setup, copy)
        await run_alongside(setup, stream, original)
        await asyncio.sleep(1.0)
        stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=99)))
        await asyncio.sleep(0.1)
        assert setup.dispatcher.session_count == 0
        assert (await setup.expect_rejection(copy.hello)).details[DUPLICATE] == FORMER_NODE
        await go_down(setup, stream)
        await admit(setup, original)
        assert duplicates(setup) == [copy.address]

    with_setup(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    "copies",
    [
        pytest.param([Host("10.0.0.1", "f", "ax")], id="only the lineage differs"),
        pytest.param(
            [Host("10.0.0.1", "g", "abx"), Host("10.0.0.2", "g", "abxy")], id="new address"
        ),
        pytest.param(
            [Host("10.0.0.1", "g", "abx"), Host("10.0.0.2", "g", "abxy", "third boot")],
            id="new address and reboot",
        ),
    ],
)
def test_the_original_returns_after_a_copy_was_admitted(copies: list[Host]) -> None:
    original = Host("10.0.0.1", "f", "abc", "last boot")

    async def body(setup: Setup) -> None:
        stream = await admit(setup, ORIGINAL)
        for copy in copies:
            await go_down(setup, stream)
            stream = await admit(setup, copy)
        await run_alongside(setup, stream, original)
        assert setup.node().current_machine.start_id == "c"
        await go_down(setup, stream)
        await admit(setup, original)
        assert duplicates(setup) == [copies[-1].address]

    with_setup(body)


def test_a_forked_lineage_is_admitted_before_the_node_is_down_only_without_a_reboot() -> None:
    async def body(setup: Setup) -> None:
        (await admit(setup, ORIGINAL)).hang_up()
        await asyncio.sleep(0.1)
        assert (
            await setup.expect_rejection(Host("10.0.0.1", "f", "ax").hello)
        ).code is Code.UNAVAILABLE
        await admit(setup, Host("10.0.0.1", "f", "c", ORIGINAL.boot_id))

    with_setup(body)


def test_a_copy_at_the_old_address_does_not_evict_a_node_that_moved_without_a_reboot() -> None:
    async def body(setup: Setup) -> None:
        (await admit(setup, ORIGINAL)).hang_up()
        await asyncio.sleep(0.1)
        stream = await admit(setup, Host("10.0.0.9", "f", "abc", ORIGINAL.boot_id))
        await run_alongside(setup, stream, Host("10.0.0.1", "f", "abx"))
        assert setup.node().current_machine.address == "10.0.0.9"
        assert duplicates(setup) == ["10.0.0.1"]

    with_setup(body)


@pytest.mark.parametrize("is_original_active", [True, False])
def test_different_machine_is_a_duplicate_after_any_overlap(is_original_active: bool) -> None:
    other = Host("10.0.0.1", "g", "abx")

    async def body(setup: Setup) -> None:
        stream = await admit(setup, ORIGINAL)
        await setup.expect_rejection(other.hello)
        await asyncio.sleep(0.5)
        if is_original_active:
            stream.deliver(WorkerMessage(heartbeat=Heartbeat(number=1)))
            await asyncio.sleep(0.1)
        await go_down(setup, stream)
        if is_original_active:
            assert DUPLICATE in (await setup.expect_rejection(other.hello)).details
        else:
            await admit(setup, other)

    with_setup(body)


def test_old_snapshot_cannot_claim_node_that_moved_long_ago() -> None:
    async def body(setup: Setup) -> None:
        await go_down(setup, await admit(setup, ORIGINAL))
        await admit(setup, Host("10.0.0.9", "f", "abc"))
        later_ns = setup.store.wall_ns + machines.RETURN_WITHIN_NS
        assert machines.classify(setup.node(), ORIGINAL.claim, later_ns).value == "duplicate"

    with_setup(body)


def test_records_and_claims_are_bounded() -> None:
    async def body(setup: Setup) -> None:
        await go_down(setup, await admit(setup, ORIGINAL))
        for number in range(machines.DUPLICATES_LIMIT + 3):
            copy = Host(f"10.0.1.{number}", f"g{number}", f"ab{chr(ord('A') + number)}")
            assert DUPLICATE in (await setup.expect_rejection(copy.hello)).details
        assert len(duplicates(setup)) == machines.DUPLICATES_LIMIT

    with_setup(body)
    request = Host("10.0.0.1", "f", "a" * (START_IDS_LIMIT + 1)).hello.register
    assert request is not None
    with pytest.raises(Rejected, match="start IDs"):
        machines.claim_of(request)


@pytest.mark.slow
@pytest.mark.parametrize("copy", [COPY, EXACT_COPY])
def test_an_accepted_duplicate_locks_out_the_original_until_that_is_accepted(copy: Host) -> None:
    restarted = Host("10.0.0.1", "f", "abc")

    async def body(setup: Setup) -> None:
        stream = await admit(setup, ORIGINAL)
        await run_alongside(setup, stream, copy)
        with pytest.raises(CallError, match="shut that machine down first"):
            await accept(setup)
        await go_down(setup, stream)
        await accept(setup)
        assert (await setup.expect_rejection(restarted.hello)).details[DUPLICATE] == FORMER_NODE
        await go_down(setup, await admit(setup, copy))
        await accept(setup, ORIGINAL.address)
        assert (await setup.expect_rejection(copy.hello)).details[DUPLICATE] == FORMER_NODE
        await admit(setup, restarted)

    with_setup(body)


def test_accepting_copy_of_storage_node_requires_force() -> None:
    async def body(setup: Setup) -> None:
        await go_down(setup, await admit(setup, ORIGINAL))
        await setup.expect_rejection(COPY.hello)
        await setup.store.update(lambda tx: tx.update(replace(setup.node(), storage_role="copy")))
        with pytest.raises(CallError, match="stores shared volumes"):
            await accept(setup)
        await accept(setup, force=True)
        await admit(setup, COPY)

    with_setup(body)


def test_one_of_several_duplicates_is_dismissed_by_address_or_id() -> None:
    async def body(setup: Setup) -> None:
        async def dismiss(duplicate: str) -> None:
            request = DismissDuplicateRequest(request_id="r", ref="w1", duplicate=duplicate)
            await setup.store.update(partial(dismiss_duplicate, request=request))

        await admit(setup, ORIGINAL)
        await setup.expect_rejection(COPY.hello)
        await setup.expect_rejection(Host("10.0.0.3", "h", "aby").hello)
        with pytest.raises(CallError, match="several duplicates"):
            await dismiss("")
        with pytest.raises(CallError, match=r"no duplicate '10\.0\.0\.4'"):
            await dismiss("10.0.0.4")
        await dismiss("10.0.0.3")
        assert duplicates(setup) == [COPY.address]
        await dismiss(setup.node().duplicates[0].id[:12])
        assert not duplicates(setup)

    with_setup(body)


@pytest.mark.parametrize(
    "copy", [COPY, EXACT_COPY, Host("10.0.0.1", "g", "abx"), Host("10.0.0.1", "f", "ax")]
)
def test_copy_cannot_leave_cluster_on_behalf_of_node(copy: Host) -> None:
    async def body(setup: Setup) -> None:
        await admit(setup, ORIGINAL)
        machines.check_is_node(setup.node(), ORIGINAL.claim, setup.store.wall_ns)
        machines.check_is_node(setup.node(), None, setup.store.wall_ns)
        advice = r"is a duplicate of node w1.*keep duplicate.*leave --force.*deletes.*volumes"
        with pytest.raises(CallError, match=advice):
            machines.check_is_node(setup.node(), copy.claim, setup.store.wall_ns)

    with_setup(body)
