"""Tests for tracking attached tasks and the DNS address of each set of networks."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from skep.domain.base import NetworkId, ServiceId, TaskId, replace
from skep.domain.messages.attach import AttachRequest
from skep.domain.messages.endpoints import NetworkEntry
from skep.domain.rows.objects import Attachment
from skep.errors import Retryable
from skep.netproxy.network.core.attachments import SET_LIMIT, Attachments


def request(task: str, *networks: str) -> AttachRequest:
    return AttachRequest(
        task_id=TaskId(task),
        service_id=ServiceId("s"),
        service_name="web",
        attachments=tuple(
            Attachment(network_id=NetworkId(network), address=f"10.0.0.{index + 2}")
            for index, network in enumerate(networks)
        ),
    )


def test_tasks_on_the_same_networks_share_a_dns_address() -> None:
    attachments = Attachments()
    assert attachments.add(request("t1", "a", "b")).set_number == 0
    assert attachments.add(request("t2", "a")).set_number == 1
    assert attachments.add(request("t3", "a", "b")).set_number == 0
    # Names are looked up in this order, so the order is part of the set.
    assert attachments.add(request("t4", "b", "a")).set_number == 2
    attachments.check_invariants()
    assert attachments.networks() == {"a", "b"}
    assert attachments.sets() == {0: ("a", "b"), 1: ("a",), 2: ("b", "a")}


def test_number_is_kept_until_the_last_task_of_its_set_is_gone() -> None:
    attachments = Attachments()
    for task, network in (("t1", "a"), ("t2", "a"), ("t3", "b")):
        attachments.add(request(task, network))
    assert attachments.drop((TaskId("t1"), TaskId("unknown")))
    assert attachments.add(request("t4", "c")).set_number == 2
    attachments.drop((TaskId("t2"),))
    assert attachments.add(request("t5", "d")).set_number == 0
    assert not attachments.drop((TaskId("t2"),))
    restored = Attachments(attachments.by_task.values())
    assert restored.sets() == attachments.sets()


def test_encrypted_network_stays_encrypted() -> None:
    encrypted = NetworkEntry(
        network_id=NetworkId("a"), name="a", vni=9, subnet="10.0.1.0/24", is_encrypted=True
    )
    plain = replace(encrypted, network_id=NetworkId("b"), is_encrypted=False)
    attachments = Attachments()
    attachments.add(request("t1", "a", "b"), (encrypted, plain))
    networks = {
        encrypted.network_id: replace(encrypted, name="new", is_encrypted=False),
        plain.network_id: replace(plain, is_encrypted=True),
    }
    assert attachments.entries(networks) == {
        "a": replace(encrypted, name="new"),
        "b": replace(plain, is_encrypted=True),
    }
    assert attachments.entries({}) == {"a": encrypted, "b": plain}


def test_more_sets_than_addresses_is_a_retryable_error() -> None:
    attachments = Attachments()
    for number in range(SET_LIMIT):
        attachments.add(request(f"t{number}", f"n{number}"))
    with pytest.raises(Retryable, match="255 different sets"):
        attachments.add(request("one more", "another"))
    attachments.check_invariants()


def test_attached_tasks_outside_a_given_set_are_listed() -> None:
    attachments = Attachments()
    for task in ("t2", "t1", "t3"):
        attachments.add(request(task, "a"))
    assert attachments.all_except({TaskId("t3")}) == ("t1", "t2")


@pytest.mark.slow
@given(
    st.lists(
        st.tuples(st.booleans(), st.sampled_from("tuvw"), st.permutations("abc"), st.integers(0, 3))
    )
)
def test_each_set_always_has_one_number(
    steps: list[tuple[bool, str, list[str], int]],
) -> None:
    attachments = Attachments()
    for is_added, task, networks, count in steps:
        if is_added:
            attachments.add(request(task, *networks[:count]))
        else:
            attachments.drop((TaskId(task),))
        attachments.check_invariants()
