"""The differences that a diagnosis reports, from the answers of nodes and managers."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId
from skep.domain.messages.control import DiagnoseNetworkResponse
from skep.domain.messages.endpoints import Diagnosis
from skep.domain.rows.nodes import Node, NodeDescription, NodeState
from skep.manager.diagnose.core.compare import compare_nodes, merge_responses
from tests.unit.manager.build import node


def with_netproxy(number: int, state: NodeState = NodeState.READY) -> Node:
    description = NodeDescription(hostname="h", plane="kernel")
    return node(f"n{number}", description=description, state=state)


def said(number: int, held: int = 9, applied: int | None = None, **more: Any) -> Diagnosis:
    return Diagnosis(
        question_id="q",
        node_id=NodeId(f"n{number}"),
        plane=more.pop("plane", "kernel"),
        held_version=held,
        applied_version=held if applied is None else applied,
        **more,
    )


def answer(*diagnoses: Diagnosis, version: int = 9, **silent: str) -> DiagnoseNetworkResponse:
    return DiagnoseNetworkResponse(
        version=version, diagnoses=diagnoses, unresponsive=tuple(silent.items())
    )


NODES = {each.id: each for each in (with_netproxy(1), with_netproxy(2))}


def test_nodes_that_are_as_managers_have_it() -> None:
    whole = compare_nodes(answer(said(2), said(1)), NODES, 9)
    assert [each.node_id for each in whole.diagnoses] == ["n1", "n2"]
    assert (whole.unresponsive, whole.differences, whole.version) == ((), (), 9)
    # What came after the last change of endpoints is no business of theirs.
    assert compare_nodes(answer(said(1, 7), said(2, 9)), NODES, 7).differences == ()


def test_what_differs_is_said_node_by_node() -> None:
    behind = said(1, 5)
    torn = said(2, 9, 8, problems=("web: port 80: taken",), differences=("a bridge is missing",))
    assert compare_nodes(answer(torn, behind), NODES, 9).differences == (
        "n1: received version 5, but the endpoints changed at version 9",
        "n2: received version 9, but applied version 8",
    )
    [mixed] = compare_nodes(answer(said(1), said(2, plane="relay")), NODES, 9).differences
    assert "different data planes (kernel, relay)" in mixed


def test_silent_nodes_are_named_with_the_reason() -> None:
    down = {**NODES, NodeId("n3"): with_netproxy(3, NodeState.DOWN), NodeId("n4"): node("n4")}
    whole = compare_nodes(answer(said(1), n2="did not respond within 4 s"), down, 9)
    assert whole.unresponsive == (("n2", "did not respond within 4 s"), ("n3", "the node is down"))
    [(_, why)] = compare_nodes(answer(said(1)), NODES, 9).unresponsive
    assert why == "its netproxy is not connected to any manager"


def test_answers_of_several_managers_are_merged() -> None:
    moved = merge_responses((answer(said(1, 5), version=8, n2="late"), answer(said(1, 9), said(2))))
    assert {each.node_id: each.held_version for each in moved.diagnoses} == {"n1": 9, "n2": 9}
    assert moved.version == 9
    assert compare_nodes(moved, NODES, 9).unresponsive == ()
