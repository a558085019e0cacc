"""Differences that a diagnosis finds between the responses of nodes and managers."""

from __future__ import annotations

from typing import Any

from skep.domain.base import NodeId
from skep.domain.messages.control import DiagnoseNetworkResponse
from skep.domain.messages.endpoints import Diagnosis
from skep.domain.rows.nodes import Node, NodeDescription, NodeState
from skep.manager.api.diagnose.core.compare import compare_nodes, merge_responses
from tests.unit.manager.build import node


def with_netproxy(number: int, state: NodeState = NodeState.READY) -> Node:
    description = NodeDescription(hostname="h", plane="kernel")
    return node(f"n{number}", description=description, state=state)


def make_diagnosis(
    number: int, held: int = 9, applied: int | None = None, **fields: Any
) -> Diagnosis:
    return Diagnosis(
        query_id="q",
        node_id=NodeId(f"n{number}"),
        plane=fields.pop("plane", "kernel"),
        held_version=held,
        applied_version=held if applied is None else applied,
        **fields,
    )


def make_response(
    *diagnoses: Diagnosis, version: int = 9, **unresponsive: str
) -> DiagnoseNetworkResponse:
    return DiagnoseNetworkResponse(
        version=version, diagnoses=diagnoses, unresponsive=tuple(unresponsive.items())
    )


NODES = {row.id: row for row in (with_netproxy(1), with_netproxy(2))}


def test_nodes_in_sync_have_no_differences() -> None:
    report = compare_nodes(make_response(make_diagnosis(2), make_diagnosis(1)), NODES, 9)
    assert [diagnosis.node_id for diagnosis in report.diagnoses] == ["n1", "n2"]
    assert (report.unresponsive, report.differences, report.version) == ((), (), 9)
    # Versions after the last endpoint change do not matter to nodes.
    assert (
        compare_nodes(
            make_response(make_diagnosis(1, 7), make_diagnosis(2, 9)), NODES, 7
        ).differences
        == ()
    )


def test_differences_are_reported_per_node() -> None:
    behind = make_diagnosis(1, 5)
    unapplied = make_diagnosis(
        2, 9, 8, problems=("web: port 80: taken",), differences=("a bridge is missing",)
    )
    assert compare_nodes(make_response(unapplied, behind), NODES, 9).differences == (
        "n1: received version 5, but the endpoints changed at version 9",
        "n2: received version 9, but applied version 8",
    )
    [mixed] = compare_nodes(
        make_response(make_diagnosis(1), make_diagnosis(2, plane="relay")), NODES, 9
    ).differences
    assert "different data planes (kernel, relay)" in mixed


def test_unresponsive_nodes_are_listed_with_reason() -> None:
    down = {**NODES, NodeId("n3"): with_netproxy(3, NodeState.DOWN), NodeId("n4"): node("n4")}
    report = compare_nodes(
        make_response(make_diagnosis(1), n2="did not respond within 4 s"), down, 9
    )
    assert report.unresponsive == (("n2", "did not respond within 4 s"), ("n3", "the node is down"))
    [(_, reason)] = compare_nodes(make_response(make_diagnosis(1)), NODES, 9).unresponsive
    assert reason == "its netproxy is not connected to any manager"


def test_responses_from_several_managers_are_merged() -> None:
    merged = merge_responses(
        (
            make_response(make_diagnosis(1, 5), version=8, n2="late"),
            make_response(make_diagnosis(1, 9), make_diagnosis(2)),
        )
    )
    assert {diagnosis.node_id: diagnosis.held_version for diagnosis in merged.diagnoses} == {
        "n1": 9,
        "n2": 9,
    }
    assert merged.version == 9
    assert compare_nodes(merged, NODES, 9).unresponsive == ()
