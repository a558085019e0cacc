"""`skep user`, `skep audit`, and the file by which a user comes to a cluster."""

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
from skep.manager.authorization.core import audit
from tests.support.identities import Identities
from tests.support.inprocess.shell import Shell


@pytest.fixture
def desk(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A terminal in a folder of its own."""
    monkeypatch.chdir(shell.folder)
    return shell


def test_a_user_gets_a_file_and_a_context_of_it(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert desk.skep("user create anna --role deployer --stacks shop* --stacks test") == 0, desk.err
    assert desk.out == "anna.skep\n"
    path = desk.folder / "anna.skep"
    assert path.stat().st_mode & 0o777 == 0o600
    [_, anna] = desk.rows("user ls")
    assert (anna["name"], anna["role"], anna["stacks"]) == ("anna", "deployer", ["shop*", "test"])
    # On her laptop.
    monkeypatch.delenv("SKEP_ADDRESS")
    monkeypatch.setenv("SKEP_CONFIG", str(desk.folder / "laptop/config.json"))
    assert desk.skep("context import anna.skep") == 0, desk.err
    assert "now the current context, authenticated as deployer anna" in desk.err
    assert desk.skep("context show --format json") == 0
    shown = json.loads(desk.out)
    assert shown["context"] == "anna"
    folder = Path(shown["identity"])
    identity = Credentials(folder).identity
    assert (identity.role, identity.name) == (Role.DEPLOYER, "anna")
    assert desk.skep("user ls") == 0, desk.err
    # A newer file replaces the older one's certificate, another user's is another context.
    before = (folder / "cert.pem").read_bytes()
    assert desk.skep("user rotate anna --file new.skep") == 0
    assert desk.skep("context import new.skep anna") == 0, desk.err
    assert (folder / "cert.pem").read_bytes() != before
    assert desk.skep("user create bob --role viewer") == 0
    assert desk.skep("context import bob.skep anna") == 5
    assert "choose another name: skep context import FILE NAME" in desk.err
    assert read_identity_metadata(folder).identity == identity
    # It goes on to another machine, and away.
    assert desk.skep("context export anna --file again.skep") == 0
    assert (desk.folder / "again.skep").read_text() == (desk.folder / "new.skep").read_text()
    assert desk.skep("context use default") == 0
    assert desk.skep("context rm anna") == 0
    assert not folder.exists()


def test_an_admin_changes_a_quota(desk: Shell) -> None:
    assert desk.skep("user create anna --role deployer") == 0, desk.err
    assert desk.skep("user limit anna --tasks 8000 --data 256M") == 0, desk.err
    assert desk.out == "anna: 0/8000 tasks, 0/1000 objects, 0/256M data, 100 streams, 10G log\n"
    [admin, anna] = desk.rows("user ls")
    assert admin["quota"] == {}
    assert "'tasks': {'limit': 8000, 'used': 0}" in str(anna["quota"])
    assert desk.skep("user ls") == 0
    assert "0/8000 tasks, 0/1000 objects, 0/256M data, 100 streams, 10G log" in desk.out
    assert desk.skep("user limit anna") == 2
    assert "specify a limit, such as --tasks 100" in desk.err
    assert desk.skep("user limit admin --tasks 1") == 2
    assert "is an admin, and admins have no quota" in desk.err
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


def test_a_rotation_replaces_the_user_s_file_and_no_other(desk: Shell) -> None:
    assert desk.skep("user create anna --role viewer") == 0, desk.err
    assert desk.skep("user create bob --role viewer") == 0, desk.err
    path = desk.folder / "anna.skep"
    before = path.read_text()
    assert desk.skep("user rotate anna") == 0, desk.err
    assert path.read_text() != before
    assert path.stat().st_mode & 0o777 == 0o600
    # Nor one of another cluster, which may have a user of that name.
    elsewhere = path.read_text().replace(json.loads(before)["identity"]["cluster_id"], "a" * 25)
    path.write_text(elsewhere)
    for line in ("user rotate anna", "user rotate anna --file bob.skep"):
        assert desk.skep(line) == 2
        assert "already exists; choose another file" in desk.err
    assert path.read_text() == elsewhere


@pytest.mark.parametrize(
    ("line", "code", "says"),
    [
        (
            "user create anna --role viewer --file there",
            2,
            "there already exists; choose another file",
        ),
        ("user create a/b --role viewer", 2, "invalid user name 'a/b'"),
        ("user create eve --role admin --stacks x", 2, "has access to all stacks"),
        ("user create eve --role deployer --stacks a,b", 2, "invalid pattern 'a,b'"),
        ("user create admin --role admin", 5, "`skep user rotate admin` to issue a new"),
        ("user rotate nobody", 1, "user 'nobody' not found"),
        ("user rm admin", 5, "'admin' is the only admin"),
        ("context import there", 2, "there is not a credentials file from 'skep user create'"),
        ("context import nowhere", 1, "nowhere: No such file"),
        ("audit --filter refused=maybe", 2, "'maybe': must be one of true, false"),
        ("audit --filter who=anna", 2, "must be one of user=, call=, subject=, refused="),
    ],
)
def test_what_is_refused(desk: Shell, line: str, code: int, says: str) -> None:
    desk.file("{}", "there")
    assert desk.skep(line) == code, desk.err
    assert says in desk.err
    assert not list(desk.folder.glob("*.skep"))


def known_as(desk: Shell, monkeypatch: pytest.MonkeyPatch, days: float) -> Path:
    """A context in use, for a user whose certificate ends in so many days."""
    folder = Identities(desk.folder / "made").make(Role.VIEWER, "vera", life_s=days * DAY_S)
    monkeypatch.delenv("SKEP_ADDRESS")
    context = contexts.Context(managers=("127.32.0.1:4000",), identity=str(folder))
    context_store.update(lambda _: contexts.Config(current="lab", contexts={"lab": context}))
    return folder


def test_a_certificate_s_end_is_told_in_time(desk: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = known_as(desk, monkeypatch, 29)
    assert desk.skep("service ls") == 0
    assert "to renew it, run: skep user renew" in desk.err
    assert desk.skep("user create vera --role viewer") == 0
    desk.cluster.act_as("vera")
    key = (folder / "key.pem").read_bytes()
    assert desk.skep("user renew") == 0, desk.err
    assert (folder / "key.pem").read_bytes() == key
    assert desk.skep("service ls") == 0
    assert desk.err == ""


def test_the_only_admin_does_not_revoke_the_certificate_in_use(desk: Shell) -> None:
    """The answer with the new one would never arrive."""
    assert desk.skep("user rotate admin") == 5
    assert "ask another admin, or run the command as root on a manager" in desk.err
    assert not (desk.folder / "admin.skep").exists()


def test_the_environment_s_identity_is_renewed_as_well(
    desk: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = known_as(desk, monkeypatch, 29)
    monkeypatch.setenv("SKEP_ADDRESS", "127.32.0.1:4000")
    monkeypatch.setenv("SKEP_IDENTITY", str(folder))
    assert desk.skep("service ls") == 0
    assert "to renew it, run: skep user renew" in desk.err


def test_an_ended_certificate_says_what_to_do(desk: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    known_as(desk, monkeypatch, -0.01)
    assert desk.skep("service ls") == 5
    assert "the certificate of viewer vera expired on" in desk.err
    assert "skep user rotate vera" in desk.err


def test_the_log_is_shown_and_narrowed(desk: Shell) -> None:
    entries = [
        AuditEntry(id="", caller=f"deployer {who}", call=f"skep.v1.Control/{call}", subject=subject)
        for who, call, subject in (
            ("anna", "DeployStack", "shop"),
            ("bob", "RemoveStack", "shop"),
            ("anna", "RemoveTask", "shop_web.1"),
        )
    ]
    entries[1] = replace(entries[1], refusal="it is Anna's", count=3)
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
    [refused] = desk.rows("audit --filter refused=true")
    assert (refused["caller"], refused["count"]) == ("deployer bob", 3)
    assert [row["call"] for row in desk.rows("audit --tail 1")] == ["RemoveTask"]
    assert desk.skep("audit") == 0
    assert "RemoveStack (x3)" in desk.out
    assert "refused: it is Anna's" in desk.out
