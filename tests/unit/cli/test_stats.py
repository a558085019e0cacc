"""Tests for `skep service stats` on a newly created service."""

from __future__ import annotations

from skep.domain.messages.history import GetHistoryRequest, GetHistoryResponse
from tests.support.inprocess.shell import Shell
from tests.support.inprocess.usage import constant_usage


def test_new_service_shows_its_first_samples(shell: Shell) -> None:
    assert shell.skep("service create -d --name web -- serve") == 0

    def recent_samples_only(request: GetHistoryRequest) -> GetHistoryResponse | None:
        return constant_usage(request, 1.5, "web") if request.step_s == 5 else None

    shell.cluster.transport.intercept("GetHistory", recent_samples_only)
    assert shell.skep("service stats web") == 0
    assert "CPU                  1.50" in shell.out


def test_service_without_samples_explains_when_they_appear(shell: Shell) -> None:
    assert shell.skep("service create -d --name web -- serve") == 0
    assert shell.skep("service stats web") == 0
    assert "they are available about 10 seconds after a task starts" in shell.out
