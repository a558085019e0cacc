"""What `skep service stats` says of a service that has just begun."""

from __future__ import annotations

from skep.domain.messages.history import GetHistoryRequest, GetHistoryResponse
from tests.support.inprocess.shell import Shell
from tests.support.inprocess.usage import constant_usage


def test_a_new_service_is_shown_by_its_first_points(shell: Shell) -> None:
    assert shell.skep("service create -d --name web -- serve") == 0

    def young(request: GetHistoryRequest) -> GetHistoryResponse | None:
        return constant_usage(request, 1.5, "web") if request.step_s == 5 else None

    shell.cluster.transport.intercept("GetHistory", young)
    assert shell.skep("service stats web") == 0
    assert "CPU                  1.50" in shell.out


def test_a_service_without_any_point_is_no_riddle(shell: Shell) -> None:
    assert shell.skep("service create -d --name web -- serve") == 0
    assert shell.skep("service stats web") == 0
    assert "they are available about 10 seconds after a task starts" in shell.out
