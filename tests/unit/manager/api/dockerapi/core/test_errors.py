"""Tests for converting errors to Docker's format."""

from __future__ import annotations

import pytest

from skep.errors import CallError, Code, Rejected, Retryable
from skep.manager.api.dockerapi.core.errors import OutOfSequence, error_status


@pytest.mark.parametrize(
    ("error", "status", "message"),
    [
        (CallError(Code.NOT_FOUND, "service x not found"), 404, "service x not found"),
        (CallError(Code.ALREADY_EXISTS, "x exists"), 409, "x exists"),
        (CallError(Code.FAILED_PRECONDITION, "x is used"), 400, "x is used"),
        (CallError(Code.PERMISSION_DENIED, "no"), 403, "no"),
        (CallError(Code.UNAVAILABLE, "no leader"), 503, "no leader"),
        (CallError(Code.ABORTED, "it changed"), 500, "update out of sequence: it changed"),
        (OutOfSequence(), 500, "update out of sequence"),
        (Rejected("bad"), 400, "bad"),
        (Retryable("busy"), 503, "busy"),
        (
            Rejected("spec.task.limits.cpu_nano: too many", field="spec.task.limits.cpu_nano"),
            400,
            "TaskTemplate.Resources.Limits.NanoCPUs: too many",
        ),
        (
            CallError(
                Code.FAILED_PRECONDITION,
                "spec.task.networks[0].network: no",
                {"field": "spec.task.networks[0].network"},
            ),
            400,
            "TaskTemplate.Networks[0].network: no",
        ),
        (
            Rejected("spec.name: a name is required", field="spec.name"),
            400,
            "Name: a name is required",
        ),
    ],
)
def test_status(error: CallError | Rejected | Retryable, status: int, message: str) -> None:
    assert error_status(error) == (status, message)


def test_every_code_has_a_status() -> None:
    assert all(error_status(CallError(code, ""))[0] >= 400 for code in Code)
