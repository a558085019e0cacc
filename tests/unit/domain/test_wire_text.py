"""Pins the messages that Skep 0.2.0 sends, stores or parses. The literals must never change."""

from __future__ import annotations

import pytest

from skep.domain import wire_text
from skep.domain.rows.problems import Cause, ProblemCode, port_cause


def test_task_status_messages() -> None:
    assert wire_text.NEVER_STARTED_MESSAGE == "never started"
    expected = {"never started", "prepared", "started", "healthy", "stopped", "finished"}
    assert expected == wire_text.FIXED_TASK_MESSAGES


def test_task_errors() -> None:
    assert wire_text.with_attempts("timeout", 3) == "timeout (tried 3 times)"
    assert wire_text.without_attempts("timeout (tried 3 times)") == "timeout"
    assert wire_text.mentions_exit_code("task: non-zero exit (3)", 3)
    assert wire_text.mentions_exit_code("not executable (exit code 126)", 128)
    assert not wire_text.mentions_exit_code("unhealthy", 143)


@pytest.mark.parametrize(
    ("error", "code", "ports"),
    [
        ("port 80: Address already in use", ProblemCode.PORT_HELD, "80"),
        (
            "port 81: denied; port 443: kept free for a program of this node that had it before",
            ProblemCode.PORT_HELD,
            "443",
        ),
        ("port 8080: no ingress network yet", ProblemCode.PORT, "8080"),
    ],
)
def test_port_errors(error: str, code: ProblemCode, ports: str) -> None:
    assert port_cause(error) == Cause(code=code, details=(("ports", ports),))


def test_subjects() -> None:
    assert wire_text.split_subject("published ports: a: b") == (wire_text.ALL_PORTS, "a: b")
    assert wire_text.split_subject("no subject") == ("no subject", "")


def test_node_descriptions() -> None:
    assert wire_text.split_attribute("none: no module: x") == ("none", "no module: x")
    assert wire_text.split_attribute("ready") == ("ready", "")
    assert wire_text.without_advice("/var is full; free some space") == "/var is full"


def test_api_errors() -> None:
    assert wire_text.TRY_AGAIN == "; try again"
    assert wire_text.node_not_connected("n1") == "node n1 is not connected"
    assert wire_text.is_node_not_connected("node n1 is not connected")
    assert not wire_text.is_node_not_connected("node n1 is down")
    assert wire_text.is_transport_error("m1:2377: Connection refused", "m1:2377")
    assert wire_text.is_transport_error("m1:2377 does not answer", "m1:2377")
    assert not wire_text.is_transport_error("m1:23770: Connection refused", "m1:2377")


@pytest.mark.parametrize("what", ["the output", "the rest of the output"])
def test_log_problems(what: str) -> None:
    problem = f"node n1 is down: {what} of web.1 can't be had"
    assert wire_text.legacy_log_problem_reason(problem) == "node n1 is down"
    assert wire_text.legacy_log_problem_reason("node n1 is down") == ""


def test_annotations() -> None:
    assert wire_text.revision_annotation(2) == "revision 2"
    assert wire_text.revision_annotation(3, "a: b") == "revision 3: a: b"
    assert wire_text.annotated_revision("revision 3: a: b") == "revision 3"
