"""Tests for deriving actionable failure causes from the engines' actual error messages."""

from __future__ import annotations

import pytest

from skep.domain.rows.problems import Cause, ProblemCode
from skep.domain.spec.imagename import parse_image
from skep.domain.wire_text import PORT_IN_USE, PORT_KEPT
from skep.errors import Rejected
from skep.worker.engine.core import causes
from skep.worker.engine.docker.core import errors
from skep.worker.engine.docker.core.errors import ApiError, translate_error
from skep.worker.engine.docker.core.pull import translate_pull_error
from skep.worker.engine.docker.core.state import describe_oom
from skep.worker.engine.process.adapters.host import check_executable
from skep.worker.engine.process.core.records import ExitRecord, explain_exit
from tests.unit.worker.engine.docker.core.test_last_output import RECORD

MISSING = 'OCI runtime create failed: runc create failed: exec: "x": executable file not found'


def _missing_executable_error() -> str:
    with pytest.raises(Rejected) as caught:
        check_executable("nope", "/nowhere", "/")
    return str(caught.value)


def _exit(code: int, output: str = "", *, is_oom: bool = False) -> str:
    return explain_exit(ExitRecord(exit_code=code), output, is_oom=is_oom, memory_bytes=9)


@pytest.mark.parametrize(
    ("message", "code", "facts"),
    [
        (_missing_executable_error(), ProblemCode.NO_PROGRAM, {"program": "nope"}),
        (_exit(127, "setpriv: failed to execute x: No such file"), ProblemCode.NO_PROGRAM, {}),
        # As stored by a 0.2.0 agent.
        ('"nope" is no program on this node', ProblemCode.NO_PROGRAM, {"program": "nope"}),
        (
            str(translate_error(ApiError(400, MISSING), "")),
            ProblemCode.NO_IMAGE_PROGRAM,
            {"program": "x"},
        ),
        (
            str(translate_error(ApiError(400, "No command specified"), "")),
            ProblemCode.NO_IMAGE_PROGRAM,
            {},
        ),
        (
            str(translate_pull_error("manifest unknown", parse_image("web:9"), None)),
            ProblemCode.NO_IMAGE,
            {"image": "web:9"},
        ),
        (
            str(
                translate_pull_error(
                    "no matching manifest for linux/arm64", parse_image("web:9"), None
                )
            ),
            ProblemCode.WRONG_PLATFORM,
            {"image": "web:9"},
        ),
        (
            str(translate_error(ApiError(400, "exec format error"), "")),
            ProblemCode.WRONG_PLATFORM,
            {},
        ),
        (errors.explain_output(["exec format error"], RECORD), ProblemCode.WRONG_PLATFORM, {}),
        (describe_oom(137, 64), ProblemCode.OUT_OF_MEMORY, {"limit": "64"}),
        (describe_oom(1, None), ProblemCode.OUT_OF_MEMORY, {}),
        (_exit(137, is_oom=True), ProblemCode.OUT_OF_MEMORY, {"limit": "9"}),
        (
            errors.explain_output(["sh: can't fork"], RECORD),
            ProblemCode.OUT_OF_PROCESSES,
            {"limit": str(RECORD.pids)},
        ),
        (
            f"port 443: {PORT_IN_USE}; port 80: {PORT_KEPT}",
            ProblemCode.PORT_HELD,
            {"ports": "80,443"},
        ),
    ],
)
def test_cause_is_derived_from_engine_error(
    message: str, code: ProblemCode, facts: dict[str, str]
) -> None:
    cause = Cause(code=code, details=tuple(facts.items()))
    assert causes.classify_failure(message, is_started=True) == cause


def test_unrecognized_error_has_cause_only_before_start() -> None:
    assert causes.classify_failure("exit code 3", is_started=True) is None
    assert causes.classify_failure("no /srv", is_started=False) == Cause(
        code=ProblemCode.NOT_STARTED
    )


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
