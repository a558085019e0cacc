"""Tests for `skep user`, `skep audit` and user credentials files."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from skep.discovery import context_store, contexts
from skep.domain.base import replace
from skep.domain.identity import Role
from skep.domain.rows.users import AuditEntry
from skep.identity.adapters.credentials import Credentials, read_identity_metadata
from skep.identity.certificates import DAY_S
from skep.manager.workloads.authorization.core import audit
from tests.support.identities import Identities
from tests.support.inprocess.shell import Shell


@pytest.fixture
def desk(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A shell with a temporary working directory."""
    monkeypatch.chdir(shell.directory)
    return shell


def test_credentials_file_cannot_select_an_ssh_user_or_key(desk: Shell) -> None:
    assert desk.skep("user create anna --role viewer") == 0, desk.err
    path = desk.directory / "anna.skep"
    managers = ["ssh://root@server:2222?control=10.0.0.1:7410&key=/keys/other"]
    path.write_text(json.dumps(json.loads(path.read_text()) | {"managers": managers}))
    assert desk.skep("context import anna.skep") == 0, desk.err
    context = context_store.load().contexts["anna"]
    assert context.managers == ("ssh://server:2222?control=10.0.0.1:7410",)


def test_credentials_file_can_be_imported_as_a_context(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert desk.skep("user create anna --role deployer --stack shop* --stack test") == 0, desk.err
    assert desk.out == "anna.skep\n"
    path = desk.directory / "anna.skep"
    assert path.stat().st_mode & 0o777 == 0o600
    [_, anna] = desk.rows("user ls")
    assert (anna["name"], anna["role"], anna["stacks"]) == ("anna", "deployer", ["shop*", "test"])
    # On her laptop.
    monkeypatch.delenv("SKEP_ADDRESS")
    monkeypatch.setenv("SKEP_CONFIG", str(desk.directory / "laptop/config.json"))
    assert desk.skep("context import anna.skep") == 0, desk.err
    assert "now the current context, authenticated as deployer anna" in desk.err
    assert desk.skep("context show --format json") == 0
    context = json.loads(desk.out)
    assert context["context"] == "anna"
    identity_dir = Path(context["identity"])
    identity = Credentials(identity_dir).identity
    assert (identity.role, identity.name) == (Role.DEPLOYER, "anna")
    assert desk.skep("user ls") == 0, desk.err
    # A newer file replaces the certificate; another user's file needs a separate context.
    before = (identity_dir / "cert.pem").read_bytes()
    assert desk.skep("user rotate anna --file new.skep") == 0
    assert desk.skep("context import new.skep anna") == 0, desk.err
    assert (identity_dir / "cert.pem").read_bytes() != before
    assert desk.skep("user create bob --role viewer") == 0
    assert desk.skep("context import bob.skep anna") == 5
    assert "choose another name: skep context import FILE NAME" in desk.err
    assert read_identity_metadata(identity_dir).identity == identity
    # The context can be exported for another machine, and removed.
    assert desk.skep("context export anna --file again.skep") == 0
    assert (desk.directory / "again.skep").read_text() == (desk.directory / "new.skep").read_text()
    assert desk.skep("context use default") == 0
    assert desk.skep("context rm anna") == 0
    assert not identity_dir.exists()


def test_an_admin_changes_a_quota(desk: Shell) -> None:
    assert desk.skep("user create anna --role deployer") == 0, desk.err
    assert desk.skep("user limit anna --tasks 8000 --data 256M") == 0, desk.err
    assert desk.out == (
        "anna: 0/8000 tasks, 0/1000 objects, 0/256M data, 100 streams, 10G log, 256M memory, "
        "200G disk, 500 checks, 0 devices\n"
    )
    [admin, anna] = desk.rows("user ls")
    assert admin["quota"] == {}
    assert "'tasks': {'limit': 8000, 'used': 0}" in str(anna["quota"])
    assert desk.skep("user ls") == 0
    assert "0/8000 tasks, 0/1000 objects, 0/256M data, 100 streams, 10G log" in desk.out
    assert desk.skep("user limit anna") == 2
    assert "specify a limit, such as --tasks 100" in desk.err
    assert desk.skep("user limit admin --tasks 1") == 0  # For the admin's deploys from Git.
    assert "admin: 0/1 tasks" in desk.out
    assert desk.skep("user limit bob --tasks 1") == 1
    assert "user 'bob' not found" in desk.err


def test_an_admin_changes_the_allowed_ports(desk: Shell) -> None:
    assert desk.skep("user create anna --role deployer") == 0, desk.err
    assert desk.skep("user limit anna --ports-add 80,443 --ports-rm 9000") == 0, desk.err
    assert desk.out.endswith("anna: may publish ports 80,443,1024-8999,9001-65535\n")
    assert desk.skep("user limit anna --tasks 7") == 0, desk.err
    assert desk.skep("user limit anna --tasks 9 --ports-add 7410") == 2
    assert desk.skep("user ls") == 0
    assert "80,443,1024-8999,9001-65535" in desk.out
    assert "0/7 tasks" in desk.out


def test_rotate_overwrites_only_the_same_users_file(desk: Shell) -> None:
    assert desk.skep("user create anna --role viewer") == 0, desk.err
    assert desk.skep("user create bob --role viewer") == 0, desk.err
    path = desk.directory / "anna.skep"
    before = path.read_text()
    assert desk.skep("user rotate anna") == 0, desk.err
    assert path.read_text() != before
    assert path.stat().st_mode & 0o777 == 0o600
    # A file for a user of the same name in another cluster is not overwritten either.
    other_cluster_file = path.read_text().replace(
        json.loads(before)["identity"]["cluster_id"], "a" * 25
    )
    path.write_text(other_cluster_file)
    for line in ("user rotate anna", "user rotate anna --file bob.skep"):
        assert desk.skep(line) == 2
        assert "already exists; choose another file" in desk.err
    assert path.read_text() == other_cluster_file


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        (
            "user create anna --role viewer --file there",
            2,
            "there already exists; choose another file",
        ),
        ("user create a/b --role viewer", 2, "invalid user name 'a/b'"),
        ("user create eve --role admin --stack x", 2, "has access to all stacks"),
        ("user create eve --role deployer --stack a,b", 2, "invalid pattern 'a,b'"),
        ("user create admin --role admin", 5, "`skep user rotate admin` to issue a new"),
        ("user rotate nobody", 1, "user 'nobody' not found"),
        ("user rm admin", 5, "'admin' is the only admin"),
        ("context import there", 2, "there is not a credentials file from 'skep user create'"),
        ("context import nowhere", 1, "nowhere: No such file"),
        ("audit --filter refused=maybe", 2, "'maybe': must be one of true, false"),
        ("audit --filter who=anna", 2, "must be one of user=, call=, subject=, refused="),
    ],
)
def test_invalid_user_commands_are_rejected(
    desk: Shell, line: str, code: int, message: str
) -> None:
    desk.file("{}", "there")
    assert desk.skep(line) == code, desk.err
    assert message in desk.err
    assert not list(desk.directory.glob("*.skep"))


def use_expiring_identity(desk: Shell, monkeypatch: pytest.MonkeyPatch, days: float) -> Path:
    """Switch to a context for a user with a certificate that expires in `days` days."""
    identity_dir = Identities(desk.directory / "made").make(
        Role.VIEWER, "vera", lifetime_s=days * DAY_S
    )
    monkeypatch.delenv("SKEP_ADDRESS")
    context = contexts.Context(managers=("127.32.0.1:4000",), identity=str(identity_dir))
    context_store.update(lambda _: contexts.Config(current="lab", contexts={"lab": context}))
    return identity_dir


def test_expiring_certificate_warns_and_can_be_renewed(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity_dir = use_expiring_identity(desk, monkeypatch, 29)
    assert desk.skep("service ls") == 0
    assert "to renew it, run: skep user renew" in desk.err
    assert desk.skep("user create vera --role viewer") == 0
    desk.cluster.act_as("vera")
    key = (identity_dir / "key.pem").read_bytes()
    assert desk.skep("user renew") == 0, desk.err
    assert (identity_dir / "key.pem").read_bytes() == key
    assert desk.skep("service ls") == 0
    assert desk.err == ""


def test_only_admin_cannot_rotate_the_certificate_in_use(desk: Shell) -> None:
    """The response with the new certificate would never arrive."""
    assert desk.skep("user rotate admin") == 5
    assert "ask another admin, or run the command as root on a manager" in desk.err
    assert not (desk.directory / "admin.skep").exists()


def test_expiry_warning_applies_to_an_identity_from_the_environment(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    identity_dir = use_expiring_identity(desk, monkeypatch, 29)
    monkeypatch.setenv("SKEP_ADDRESS", "127.32.0.1:4000")
    monkeypatch.setenv("SKEP_IDENTITY", str(identity_dir))
    assert desk.skep("service ls") == 0
    assert "to renew it, run: skep user renew" in desk.err


def test_expired_certificate_error_suggests_rotation(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    use_expiring_identity(desk, monkeypatch, -0.01)
    assert desk.skep("service ls") == 5
    assert "the certificate of viewer vera expired on" in desk.err
    assert "skep user rotate vera" in desk.err


def test_audit_log_listing_and_filters(desk: Shell) -> None:
    entries = [
        AuditEntry(
            id="", caller=f"deployer {user}", call=f"skep.v1.Control/{call}", subject=subject
        )
        for user, call, subject in (
            ("anna", "DeployStack", "shop"),
            ("bob", "RemoveStack", "shop"),
            ("anna", "RemoveTask", "shop_web.1"),
        )
    ]
    entries[1] = replace(entries[1], denial_reason="it is Anna's", count=3)
    ids = iter("abc")
    desk.cluster.write(lambda tx: audit.write_entries(tx, entries, lambda: next(ids)))
    assert [row["call"] for row in desk.rows("audit")] == [
        "DeployStack",
        "RemoveStack",
        "RemoveTask",
    ]
    assert [row["subject"] for row in desk.rows("audit --filter user=anna")] == [
        "shop",
        "shop_web.1",
    ]
    [denied] = desk.rows("audit --filter refused=true")
    assert (denied["caller"], denied["count"]) == ("deployer bob", 3)
    assert [row["call"] for row in desk.rows("audit --tail 1")] == ["RemoveTask"]
    assert desk.skep("audit") == 0
    assert "RemoveStack (x3)" in desk.out
    assert "refused: it is Anna's" in desk.out
