"""`skep stack history`, and how `skep stack why` attributes HTTP errors to a release."""

from __future__ import annotations

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.history import GetHistoryResponse, Series
from skep.explain.releases import find_error_regression
from tests.support.inprocess.shell import STACK, Shell
from tests.trace.test_stack_order import service
from tests.unit.manager.states import make_service, make_stack, make_stack_revision


def test_history_shows_messages_and_outcomes(shell: Shell) -> None:
    for word in ("tick", "tock"):
        file = shell.file("x-release-watch: 30m\n" + STACK.replace("tick", word))
        assert shell.skep(f"stack deploy -m {word} -c {file} shop") == 0, shell.err
    assert shell.skep("stack rollback -m broken shop") == 0, shell.err
    assert [(row["outcome"], row["message"]) for row in shell.rows("stack history shop")] == [
        ("current", "broken"),
        ("rolled back", "tock"),
        ("superseded", "tick"),
    ]
    assert shell.skep("stack rollback -d shop") != 0
    assert "no earlier release to roll back to" in shell.err
    assert shell.skep("stack show shop") == 0
    assert "x-release-watch: 30m" in shell.out


@pytest.mark.parametrize(
    ("errors", "is_blamed"),
    [
        ((0, 0, 0, 1, 1, 1, 1, 1, 1, 1), True),
        ((1, 1, 1, 1, 1, 1, 1, 1, 1, 1), False),
        ((0, 0, 0, 1, 1, 0, 0, 0, 0, 0), False),
    ],
    ids=["introduced", "as-before", "stopped"],
)
def test_5xx_responses_are_attributed_to_a_release(
    errors: tuple[float, ...], is_blamed: bool
) -> None:
    release = replace(make_stack_revision(make_stack(), 2), created_at_ns=190 * SECOND_NS)
    series = (
        Series(name="shop.test", measure="requests", points=(10.0,) * len(errors)),
        Series(name="shop.test", measure="errors", points=errors),
    )
    hosts = GetHistoryResponse(first_at_s=0, step_s=60, series=series)
    finding = find_error_regression("shop", make_service(service("web")), release, hosts)
    assert (finding is not None) is is_blamed
    assert finding is None or "from 0.0% to 10.0% (360 of 3600 requests)" in finding.message
