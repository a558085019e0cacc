"""What a user learns from the logs that are quoted in errors does not depend on a secret."""

from __future__ import annotations

import pytest

from skep.domain.base import NodeId, SecretId, replace
from skep.domain.options.option import with_value
from skep.domain.rows.objects import Secret, Service
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.manager.database.store.core.transaction import Transaction
from tests.unit.manager.api.logs.streaming import Harness, read_events, run_scenario

LOGGED, OTHER = "first-harmless-value", "other-harmless-value"
USE = FileReference(id="k1", name="key", target="key", is_mounted=False)


def read_as(role: UserRole, secret: str, user: str = "nobody") -> list[tuple[list[bytes], str]]:
    """Return the responses to a read and two searches of a task that has logged `LOGGED`."""
    responses: list[tuple[list[bytes], str]] = []

    def prepare(tx: Transaction) -> None:
        tx.create(User(id="anna", role=role))
        spec = SecretSpec(name="key", data=secret.encode())
        tx.create(Secret(id=SecretId("k1"), name="key", spec=spec))
        (web,) = tx.all(Service)
        changed = with_value(
            with_value(web.spec, "task.run.secrets", (USE,)), "task.run.user", user
        )
        tx.update(replace(web, spec=changed))

    async def body(harness: Harness) -> None:
        await harness.update(prepare)
        client = harness.world.network.identity("client")
        client.identity = replace(client.identity, role=role.certificate_role, name="anna")
        harness.machines[NodeId("w1")].write("t-w1", 2, f"GET /{LOGGED}")
        for pattern in ("", LOGGED, "redacted"):
            events = await read_events(harness, tasks=("t-w1",), hide_secrets=True, pattern=pattern)
            responses.extend(([line.text for line in e.lines], e.problem) for e in events)
        events = await read_events(harness, tasks=("t-w1",), pattern="GET")
        responses.extend(([line.text for line in e.lines], e.problem) for e in events)

    run_scenario(body, range(1))
    return responses


@pytest.mark.parametrize(
    ("role", "user"), [(UserRole.VIEWER, "nobody"), (UserRole.DEPLOYER, "root")]
)
def test_user_who_may_not_read_a_secret_cannot_confirm_a_guess(role: UserRole, user: str) -> None:
    responses = read_as(role, LOGGED, user)
    assert responses == read_as(role, OTHER, user)
    *quoted, ordinary = responses
    assert not any(lines for lines, _ in quoted)
    assert "you may not read the secrets" in quoted[0][1]
    assert ordinary == ([f"GET /{LOGGED}".encode()], "")


@pytest.mark.parametrize("role", [UserRole.DEPLOYER, UserRole.ADMIN])
def test_user_who_may_read_a_secret_gets_the_lines_without_it(role: UserRole) -> None:
    lines, problem = read_as(role, LOGGED)[0]
    assert (lines[0], problem) == (b"first of w1", "")
    assert lines[1].startswith(b"GET /")
    assert LOGGED.encode() not in lines[1]
