"""Tests for the causes that engines attach to their errors and exits."""

from __future__ import annotations

import pytest

from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.spec.imagename import parse_image
from skep.errors import Rejected
from skep.worker.engine.core import causes
from skep.worker.engine.docker.core import errors
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.pull import translate_pull_error
from skep.worker.engine.docker.core.state import explain_external_signal, explain_oom
from skep.worker.engine.process.adapters.host import check_executable
from skep.worker.engine.process.core.records import (
    ExitRecord,
    exit_cause,
    explain_exit,
    format_exit,
    parse_exit,
)
from tests.unit.worker.engine.docker.containers import RECORD

MISSING = 'OCI runtime create failed: runc create failed: exec: "x": executable file not found'


def _missing_executable() -> Cause | None:
    with pytest.raises(Rejected) as caught:
        check_executable("nope", "/nowhere", "/")
    return causes.cause_of(caught.value)


def _process_exit(code: int, output: str = "", *, is_oom: bool = False) -> Cause | None:
    """Return the cause of a process's exit, as an agent that has restarted reads it."""
    record = explain_exit(ExitRecord(exit_code=code), output, is_oom=is_oom, memory_bytes=9)
    stored = parse_exit(format_exit(record))
    assert stored is not None
    return exit_cause(stored, 9)


def _api_error(message: str) -> Cause | None:
    return causes.cause_of(translate_error(ApiError(400, message), ""))


def _pull_error(message: str) -> Cause | None:
    return causes.cause_of(translate_pull_error(message, parse_image("web:9"), None))


def _output(line: str) -> Cause | None:
    explanation = errors.explain_output([line], RECORD)
    return None if explanation is None else explanation.cause


@pytest.mark.parametrize(
    ("cause", "code", "details"),
    [
        (_missing_executable(), ProblemCode.NO_EXECUTABLE, {}),
        (
            _process_exit(127, "setpriv: failed to execute x: No such"),
            ProblemCode.NO_EXECUTABLE,
            {},
        ),
        (_api_error(MISSING), ProblemCode.NO_IMAGE_EXECUTABLE, {}),
        (_api_error("No command specified"), ProblemCode.NO_IMAGE_EXECUTABLE, {}),
        (_pull_error("manifest unknown"), ProblemCode.NO_IMAGE, {"image": "web:9"}),
        (
            _pull_error("no matching manifest for linux/arm64"),
            ProblemCode.WRONG_PLATFORM,
            {"image": "web:9"},
        ),
        (_api_error("exec format error"), ProblemCode.WRONG_PLATFORM, {}),
        (_output("exec format error"), ProblemCode.WRONG_PLATFORM, {}),
        (explain_oom(137, 64).cause, ProblemCode.OUT_OF_MEMORY, {"limit": "64"}),
        (explain_oom(1, None).cause, ProblemCode.OUT_OF_MEMORY, {}),
        (_process_exit(137, is_oom=True), ProblemCode.OUT_OF_MEMORY, {"limit": "9"}),
        (_output("sh: can't fork"), ProblemCode.OUT_OF_PROCESSES, {"limit": str(RECORD.pids)}),
        (explain_external_signal("15").cause, ProblemCode.INTERRUPTED, {}),
    ],
)
def test_engines_attach_a_cause(
    cause: Cause | None, code: ProblemCode, details: dict[str, str]
) -> None:
    assert cause == Cause(code=code, details=tuple(details.items()))


def test_text_that_resembles_a_known_error_has_no_cause() -> None:
    assert _process_exit(127, 'executable "x" not found on this node: out of memory') is None
    assert _api_error("its limit is 5 processes") is None


@pytest.mark.parametrize(
    ("output", "is_missing"),
    [
        ('OCI runtime exec failed: exec: "curl": executable file not found in $PATH', True),
        ("/bin/sh: curl: not found", True),
        ("sh: 1: curl: command not found", True),
        ("404 page not found", False),
        ("out of memory", False),
    ],
)
def test_missing_health_check_executable_is_detected(output: str, is_missing: bool) -> None:
    assert (causes.classify_health_failure(output) is not None) is is_missing
