"""`skep ingress domain`, without running lego."""

from __future__ import annotations

import logging

import pytest

from skep.domain.base import encode
from skep.domain.rows.domains import IngressDomain
from skep.domain.rows.objects import Secret
from skep.domain.rows.users import User, UserRole
from skep.manager.cluster.certificates.adapters import lego
from skep.manager.cluster.certificates.core import plan
from skep.manager.database.store.core.tables import KINDS
from tests.support.inbox import URL, Inbox
from tests.support.inprocess.shell import Shell, fail, succeed

CREDENTIALS = "# deSEC\n\nexport DESEC_TOKEN='canary $1'\r\nDESEC_TTL=60\n"


@pytest.fixture
def add(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> str:
    """The command that adds a domain."""

    async def accept(_: object) -> None:
        pass

    monkeypatch.setattr(lego, "check_provider", accept)
    monkeypatch.setattr(plan, "check_can_order", lambda _: None)
    path = shell.file(CREDENTIALS, "dns.env")
    return f"ingress domain add -d A.org. --provider desec --credentials {path}"


def test_only_the_domain_row_has_the_credentials(
    shell: Shell, add: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    cluster = shell.cluster
    succeed(shell, add)
    (domain,) = cluster.all(IngressDomain)
    assert domain.credentials == (("DESEC_TOKEN", "canary $1"), ("DESEC_TTL", "60"))
    (row,) = shell.rows("ingress ls")
    assert (row["host"], row["dns_provider"]) == ("*.a.org", "desec")
    cluster.advance(5)
    rows = [row for kind in KINDS if kind is not IngressDomain for row in cluster.all(kind)]
    assert not [row for row in rows if b"canary" in encode(row)]
    assert "canary" not in caplog.text + repr(domain)
    succeed(shell, "ingress domain rm a.org")
    assert cluster.all(IngressDomain) == []
    assert cluster.all(Secret) == []
    assert "domain 'a.org' not found" in fail(shell, "ingress domain rm a.org")


def test_invalid_line_is_not_quoted(shell: Shell, add: str) -> None:
    shell.file("DESEC_TTL=60\ncanary\n", "dns.env")
    assert fail(shell, add).strip().endswith("dns.env: line 2 is not NAME=VALUE")


def test_nothing_changes_while_a_follower_is_missing_lego(shell: Shell, add: str) -> None:
    cluster = shell.cluster
    cluster.start(managers=3)
    follower = next(node for node in cluster.managers.values() if node is not cluster.leader)
    follower.leader.has_lego = lambda: False
    cluster.advance(2)
    assert 'executable "lego" not found on m' in fail(shell, add)
    assert cluster.all(IngressDomain) == []
    assert cluster.all(Secret) == []
    follower.leader.has_lego = lambda: True
    cluster.advance(2)
    succeed(shell, add)


def test_deployers_are_denied(shell: Shell, add: str) -> None:
    shell.cluster.put(User(id="anna", role=UserRole.DEPLOYER, serials=("1",)))
    shell.cluster.act_as("anna")
    for line in (add, "ingress domain rm a.org"):
        assert "restricted to admins" in fail(shell, line)


def test_failed_order_notifies(shell: Shell, add: str, monkeypatch: pytest.MonkeyPatch) -> None:
    inbox, cluster = Inbox(), shell.cluster
    monkeypatch.setattr("skep.manager.controllers.notifications.adapters.sender.send", inbox.send)
    succeed(shell, f"notify add {URL}")
    succeed(shell, add)
    (secret,) = cluster.all(Secret)
    labels = plan.failure_labels(secret, plan.Settings("ca"), "denied", cluster.wall_ns())
    cluster.write(lambda tx: plan.store_host(tx, secret.id, "a.org,*.a.org", None, labels))
    cluster.advance(30)
    assert inbox.titles()[-1] == "Cannot obtain a certificate for a.org and *.a.org"
