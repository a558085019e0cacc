"""`skep stack follow`, `unfollow` and `recipient`, against real managers and a fake Git server."""

from __future__ import annotations

import asyncio
import io
import logging
import sys
from collections.abc import Callable, Sequence
from pathlib import Path

import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    PublicFormat,
)

from skep.api import codec
from skep.domain.base import encode, replace
from skep.domain.messages.git import FollowStackRequest, FollowStackResponse
from skep.domain.rows.git import GitCredentials, GitSource, GitSpec, StackKeys
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.users import Quota, User, UserRole
from skep.errors import CallError
from skep.manager.controllers.git.core.repositories import Head, Remote
from skep.manager.database.store.core.tables import KINDS
from skep.manager.workloads.resources.core.quotas import count_usage
from tests.support.fake_repositories import REFERENCE, FakeRepositories
from tests.support.inprocess.agents import Exit, Hold
from tests.support.inprocess.cluster import M1, M2
from tests.support.inprocess.shell import Shell

URL, SSH_URL = "https://git.example.org/shop.git", "ssh://git@git.example.org:2222/shop.git"
FOLLOW = f"stack follow shop {URL}"
WEB = "services: {web: {user: nobody, command: serve}}"
AS_ROOT = WEB.replace("nobody", "root")
TOKEN = "canary-token"
CA = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


class Terminal(io.StringIO):
    while_asking: Callable[[], object] = staticmethod(lambda: None)

    def isatty(self) -> bool:
        return True

    def readline(self, size: int = -1, /) -> str:  # type: ignore[override]
        self.while_asking()
        return super().readline(size)


class GitServer(FakeRepositories):
    """Serves one commit for every branch at every URL, and records what it is sent."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        super().__init__(patch)
        self.password = self.host_key = ""
        self.remotes: list[Remote] = []

    def commit(self, compose: str) -> str:
        return self.push({"compose.yaml": compose})

    async def _look_up(self, remotes: Sequence[Remote]) -> list[Head]:
        self.remotes += remotes
        await asyncio.sleep(self.delay_s)
        return [self._respond(remote.spec, remote.credentials) for remote in remotes]

    def _respond(self, spec: GitSpec, credentials: GitCredentials) -> Head:
        if spec.host_key not in ("", self.host_key):
            return Head(error="the host key has changed")
        if self.password not in ("", credentials.password):
            return Head(error="authentication failed")
        if spec.reference.startswith("refs/tags/"):
            return Head(error=f"{spec.reference} not found")
        reference = spec.reference or REFERENCE
        return Head(commit=self.heads["shop"], reference=reference, host_key=self.host_key)


@pytest.fixture
def git(monkeypatch: pytest.MonkeyPatch) -> GitServer:
    server = GitServer(monkeypatch)
    server.commit(WEB)
    monkeypatch.setattr(sys, "stdin", io.StringIO())
    return server


def run(shell: Shell, line: str, stdin: io.StringIO) -> int:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "stdin", stdin)
        return shell.skep(line)


def follow_private(shell: Shell, git: GitServer, flags: str = "") -> None:
    git.password = TOKEN
    line = f"{FOLLOW} -y --password-stdin {flags}"
    assert run(shell, line, io.StringIO(f"{TOKEN}\n")) == 0, shell.err


def act_as(shell: Shell, role: UserRole = UserRole.DEPLOYER, stack: str = "shop") -> None:
    shell.cluster.put(User(id="anna", role=role, stacks=(stack,), serials=("1",)))
    shell.cluster.act_as("anna")


def get_source(shell: Shell) -> GitSource:
    (source,) = shell.cluster.all(GitSource)
    return source


def is_empty(shell: Shell) -> bool:
    return not any(
        shell.cluster.tables.count(kind) for kind in (GitSource, StackKeys, Stack, Service)
    )


@pytest.mark.slow
def test_follow_shows_the_plan_and_waits_for_the_release(shell: Shell, git: GitServer) -> None:
    commit = git.commit(WEB)
    assert run(shell, FOLLOW, Terminal("y\n")) == 0, shell.err
    assert shell.out.splitlines()[1].split() == ["shop_web", "create"]
    assert f"commit {commit[:12]} of branch main of {URL}" in shell.err
    assert "http://127.32.0.1:7417/hooks/git/shop" in shell.err
    assert shell.err.endswith("verify: stack shop converged on revision 1: 1 created\n")
    assert (get_source(shell).spec.reference, get_source(shell).confirmed_commit) == (
        REFERENCE,
        commit,
    )

    # Nothing would change, so it needs no terminal.
    assert shell.skep(f"stack follow shop --branch main {URL}") == 0, shell.err
    assert "is up to date at revision 1" in shell.err


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "stdin", "code", "message"),
    [
        (FOLLOW, io.StringIO(), 2, "use --yes"),
        (FOLLOW, Terminal("n\n"), 5, "nothing was changed"),
        (f"{FOLLOW} -y --tag v1", io.StringIO(), 5, "refs/tags/v1 not found"),
        (f"{FOLLOW} -y -c other.yaml", io.StringIO(), 2, "other.yaml"),
        (f"{FOLLOW} -y -c /etc/shop.yaml", io.StringIO(), 2, "--compose-file: '/etc/shop.yaml'"),
        (f"{FOLLOW} -y --password-stdin", io.StringIO(), 2, "must not be empty"),
        (f"stack follow shop https://{TOKEN}@example.org/a", io.StringIO(), 2, "must not contain"),
        (f"stack follow https://{TOKEN}@example.org/a", io.StringIO(), 2, "name of the stack"),
        ("stack follow shop", io.StringIO(), 2, "add its URL"),
    ],
)
@pytest.mark.usefixtures("git")
def test_failure_stores_nothing(
    shell: Shell, line: str, stdin: io.StringIO, code: int, message: str
) -> None:
    assert run(shell, line, stdin) == code
    assert message in shell.err
    assert TOKEN not in shell.err
    assert is_empty(shell)


def test_commit_pushed_during_the_question_is_not_confirmed(shell: Shell, git: GitServer) -> None:
    terminal = Terminal("y\n")
    terminal.while_asking = lambda: git.commit(WEB)
    assert run(shell, FOLLOW, terminal) == 5
    assert "has moved" in shell.err
    assert is_empty(shell)


@pytest.mark.slow
def test_retried_confirmation_is_applied_once(shell: Shell, git: GitServer) -> None:
    spec = GitSpec(url=URL, reference=REFERENCE)
    request = FollowStackRequest(
        request_id="r", name="shop", spec=spec, confirmed_commit=git.commit(WEB)
    )
    first = shell.cluster.call("FollowStack", request, FollowStackResponse)
    git.commit(WEB)
    assert shell.cluster.call("FollowStack", request, FollowStackResponse) == first
    assert get_source(shell).generation == 1


@pytest.mark.slow
def test_failed_release_has_its_exit_code_and_can_be_retried(shell: Shell, git: GitServer) -> None:
    assert shell.skep(f"{FOLLOW} -y") == 0, shell.err
    git.commit(WEB.replace("serve}", "crash}"))
    shell.cluster.agents.script("shop_web", Exit(1), command="crash")
    assert shell.skep("stack follow shop -y") == 6, shell.err
    shell.cluster.agents.reset()
    assert shell.skep("stack follow shop") == 2
    assert shell.skep("stack follow shop -y") == 0, shell.err
    assert "1 updated" in shell.err


@pytest.mark.slow
def test_plan_says_why_the_commit_was_not_deployed(shell: Shell, git: GitServer) -> None:
    assert shell.skep(f"{FOLLOW} -y") == 0, shell.err
    assert shell.skep("stop -p shop") == 0, shell.err
    git.commit(WEB.replace("serve}", "next}"))
    shell.cluster.advance(70)
    assert shell.skep("stack follow shop") == 2
    assert "did not deploy this commit: a user has stopped shop_web\n" in shell.err


@pytest.mark.usefixtures("git")
def test_timeout_does_not_stop_following(shell: Shell) -> None:
    shell.cluster.agents.script("shop_web", Hold())
    assert shell.skep(f"{FOLLOW} -y --timeout 5s") == 3, shell.err
    assert not get_source(shell).paused_by


@pytest.mark.slow
def test_resuming_changes_only_the_given_settings(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git, "--prune --profile debug")
    before, secret = get_source(shell).spec, shell.cluster.all(StackKeys)[0].webhook_secret
    assert shell.skep(f"stack deploy -c {shell.file(WEB.replace('serve}', 'fix}'))} shop") == 0
    assert get_source(shell).paused_by
    assert shell.skep("stack follow shop -y --branch next") == 0, shell.err
    assert get_source(shell).spec == replace(before, reference="refs/heads/next")
    assert not get_source(shell).paused_by
    assert secret in shell.err


def test_credentials_go_only_to_their_server(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git)
    ca_file = shell.file(CA, "ca.pem")
    for line in (f"{FOLLOW}2", FOLLOW.replace(".org", ".net"), f"{FOLLOW} --ca-file {ca_file}"):
        git.remotes.clear()
        assert shell.skep(f"{line} -y") == 5
        assert "stored credentials are not used" in shell.err
        assert git.remotes[0].credentials == GitCredentials()
    assert shell.skep(FOLLOW) == 0, shell.err

    git.password = ""
    assert shell.skep(f"{FOLLOW}2") == 0, shell.err
    assert shell.cluster.all(StackKeys)[0].credentials == GitCredentials()


@pytest.mark.slow
def test_only_the_keys_row_has_secrets(
    shell: Shell, git: GitServer, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)
    assert shell.skep("stack recipient shop") == 0
    follow_private(shell, git)
    assert TOKEN not in shell.out + shell.err
    shell.cluster.advance(6)
    (keys,) = shell.cluster.all(StackKeys)
    rows = [row for kind in KINDS if kind is not StackKeys for row in shell.cluster.all(kind)]
    for secret in (TOKEN, keys.age_identity, keys.webhook_secret):
        assert not [row for row in rows if secret.encode() in encode(row)]
        assert secret not in caplog.text + repr(keys)


@pytest.mark.slow
def test_deployer_inherits_nothing_from_an_admin(shell: Shell, git: GitServer) -> None:
    git.commit(AS_ROOT)
    assert shell.skep(f"{FOLLOW} -y") == 5
    assert "unless you add --privileged" in shell.err
    follow_private(shell, git, "--privileged")
    assert shell.skep("stack follow shop") == 0, shell.err
    assert get_source(shell).is_privileged

    # Otherwise, the stack would be read-only for its deployers.
    git.commit(WEB)
    assert shell.skep("stack follow shop -y") == 0, shell.err
    act_as(shell)
    git.commit(AS_ROOT.replace("serve}", "sh}"))
    for flags, message in (
        ("", "only admins may use"),
        ("--privileged", "only admins may use --privileged"),
        ("--branch other", "give your own credentials"),
        ("--env-file bank.env", "give your own credentials"),
        ("--profile bank", "give your own credentials"),
    ):
        assert shell.skep(f"stack follow shop -y {flags}") == 5
        assert message in shell.err
    git.commit(WEB)
    assert shell.skep("stack follow shop -y") == 0, shell.err
    assert (get_source(shell).owner, get_source(shell).is_privileged) == ("deployer anna", False)
    assert not git.remotes[-1].is_admin
    assert shell.skep("stack follow shop -y --branch other") == 5


@pytest.mark.slow
def test_new_user_with_the_same_name_only_borrows_credentials(shell: Shell, git: GitServer) -> None:
    act_as(shell)
    follow_private(shell, git)
    assert shell.skep("stack follow shop -y --branch own") == 0, shell.err
    shell.cluster.delete(next(user for user in shell.cluster.all(User) if user.id == "anna"))
    act_as(shell)
    assert shell.skep("stack follow shop -y") == 5
    assert "ask an admin to confirm it" in shell.err
    shell.cluster.act_as("admin")
    assert shell.skep("stack follow shop -y") == 0, shell.err
    shell.cluster.act_as("anna")
    for flags, code in (("--branch other", 5), ("", 0), ("--branch other", 5)):
        assert shell.skep(f"stack follow shop -y {flags}") == code, shell.err
    assert "a removed user" in shell.err


@pytest.mark.parametrize(("command", "advice"), [("rm", "follow"), ("rotate", "unfollow")])
def test_revocation_describes_the_grant(
    shell: Shell, git: GitServer, command: str, advice: str
) -> None:
    act_as(shell, UserRole.ADMIN)
    follow_private(shell, git, "--privileged")
    shell.cluster.act_as("admin")
    flags = f"--file {shell.directory / 'anna'}" * (command == "rotate")
    assert shell.skep(f"user {command} anna {flags}") == 0, shell.err
    [line] = (line for line in shell.err.splitlines() if "followed stack shop" in line)
    assert f"admin permissions for {get_source(shell).spec.url}" in line
    assert line.endswith(f": skep stack {advice} shop")


@pytest.mark.parametrize("is_followed", [True, False])
def test_revocation_lists_the_privileged_services_of_commits(
    shell: Shell, git: GitServer, is_followed: bool
) -> None:
    act_as(shell, UserRole.ADMIN)
    git.commit(AS_ROOT)
    follow_private(shell, git, "--privileged")
    assert is_followed or shell.skep("stack unfollow shop") == 0, shell.err
    shell.cluster.act_as("admin")
    assert shell.skep("user rm anna") == 0, shell.err
    assert "skep service rm shop_web" in shell.err


def test_revocation_lists_a_grant_under_another_name(shell: Shell, git: GitServer) -> None:
    act_as(shell, UserRole.ADMIN)
    assert shell.skep(f"user create eve --role admin --file {shell.directory / 'eve'}") == 0
    shell.cluster.act_as("eve")
    follow_private(shell, git, "--privileged")
    shell.cluster.act_as("admin")
    assert shell.skep("user rm anna") == 0, shell.err
    assert ", by eve) and its webhook: skep stack unfollow shop" in shell.err


def test_privileged_grant_does_not_lock_out_the_stack_itself(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git)
    git.commit(AS_ROOT)
    assert shell.skep("stack follow shop -y --privileged") == 0, shell.err
    assert "read-only" not in shell.err


def test_switches_can_be_turned_off_without_the_url(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git, "--privileged --prune")
    for flags, is_on in (("", True), ("--privileged=false --prune=false", False)):
        assert shell.skep(f"stack follow shop -y {flags}") == 0, shell.err
        source = get_source(shell)
        assert (source.is_privileged, source.spec.prune) == (is_on, is_on)


def test_grant_that_a_service_needs_is_ended_by_unfollowing(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git)
    git.commit(AS_ROOT)
    assert shell.skep("stack follow shop -y --privileged") == 0, shell.err
    assert shell.skep("stack follow shop -y --privileged=false") != 0
    assert get_source(shell).is_privileged
    assert "skep stack unfollow shop" in shell.err
    assert shell.skep("stack unfollow shop") == 0, shell.err


def test_account_of_a_followed_stack_cannot_be_removed(shell: Shell, git: GitServer) -> None:
    follow_private(shell, git)
    assert shell.skep("user rm stack:shop") == 5
    assert "skep stack unfollow shop" in shell.err
    for line in ("stack unfollow shop", "user rm stack:shop"):
        assert shell.skep(line) == 0, shell.err
    assert "credentials" not in shell.err


def test_error_says_how_to_give_a_secret_to_the_stack(shell: Shell, git: GitServer) -> None:
    text = (
        "services: {web: {image: base, secrets: [key]}}\nsecrets: {key: {external: true, name: %s}}"
    )
    file = shell.file("password", "key")
    assert shell.skep(f"secret create key {file}") == 0
    git.commit(text % "key")
    assert shell.skep(f"{FOLLOW} -y") == 5
    advice = shell.err.partition("skep secret create")[2].partition(";")[0]
    assert shell.skep(f"secret create {advice.replace('FILE', str(file))}") == 0, shell.err
    git.commit(text % "shop_NAME")
    assert shell.skep(f"{FOLLOW} -y") == 0, shell.err


def test_other_stacks_are_denied_before_any_read(shell: Shell, git: GitServer) -> None:
    act_as(shell, stack="bank")
    for line in (f"{FOLLOW} -y", "stack unfollow shop", "stack recipient shop"):
        assert shell.skep(line) == 5
        assert "limited to the stacks bank" in shell.err
    assert not git.remotes


@pytest.mark.usefixtures("git")
def test_both_rows_count_against_the_quota(shell: Shell) -> None:
    act_as(shell, stack="*")
    user = shell.cluster.tables.get(User, "anna")
    assert user is not None
    assert shell.skep(f"{FOLLOW} -y") == 0, shell.err
    shell.cluster.put(user, quota=Quota(objects=count_usage(shell.cluster.tables, user).objects))
    assert shell.skep("stack recipient a") == 5
    assert shell.skep("stack unfollow shop") == 0
    assert [shell.skep(f"stack recipient {name}") for name in "abc"] == [0, 0, 5]
    assert shell.skep("stack unfollow a") == 0
    assert "removed the age key" in shell.err
    assert shell.skep("stack recipient c") == 0


@pytest.mark.slow
def test_slow_read_through_a_follower_runs_once(
    shell: Shell, git: GitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    shell.cluster.start(managers=3)
    monkeypatch.setenv("SKEP_ADDRESS", M2)
    git.delay_s = 12
    assert shell.skep(FOLLOW) == 2
    assert "use --yes" in shell.err
    assert len(git.remotes) == 1


def test_deployer_has_one_read_at_a_time(shell: Shell, git: GitServer) -> None:
    act_as(shell)
    git.delay_s = 5
    data = codec.encode(FollowStackRequest(request_id="r", name="shop", spec=GitSpec(url=URL)))
    channel = shell.cluster.channel(M1)

    async def flood() -> list[bytes | BaseException]:
        calls = (channel.call("skep.v1.Control/FollowStack", data, deadline_s=60) for _ in range(5))
        return await asyncio.gather(*calls, return_exceptions=True)

    results = shell.cluster.run(flood())
    assert sum(isinstance(result, CallError) for result in results) == 3
    assert git.reads == 2


@pytest.mark.host("ssh-keygen")
def test_host_key_is_verified_and_pinned(
    shell: Shell, git: GitServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key, other = (Ed25519PrivateKey.generate() for _ in range(2))
    git.host_key, other_key = (
        item.public_key().public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()
        for item in (key, other)
    )
    private = other.private_bytes(Encoding.PEM, PrivateFormat.OpenSSH, NoEncryption())
    shell.file(private.decode(), "deploy-key")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".ssh").mkdir()
    line = f"stack follow shop {SSH_URL} -i {tmp_path}/deploy-key"
    assert shell.skep(f"stack deploy -c {shell.file(WEB)} shop") == 0

    assert shell.skep(line) == 2
    assert "Trust this host key" in shell.err
    assert "ssh-ed25519 SHA256:" in shell.err
    shell.file(f"[git.example.org]:2222 {other_key}\n", ".ssh/known_hosts")
    assert shell.skep(f"{line} -y") == 5
    assert not shell.cluster.all(GitSource)
    shell.file(f"damaged\n[git.example.org]:2222 {git.host_key}\n", ".ssh/known_hosts")
    assert shell.skep(line) == 0, shell.err

    git.host_key = other_key
    assert shell.skep(f"{line} -y") == 5
    assert "host key has changed" in shell.err


@pytest.mark.slow
def test_key_outlives_following_but_not_the_stack(shell: Shell, git: GitServer) -> None:
    assert shell.skep("stack recipient shop") == 0
    recipient = shell.out
    assert recipient.startswith("age1")
    follow_private(shell, git)
    assert shell.skep("stack unfollow shop") == 0
    (keys,) = shell.cluster.all(StackKeys)
    assert (keys.credentials, keys.webhook_secret) == (GitCredentials(), "")
    assert not shell.cluster.service("shop_web").is_removing
    assert shell.skep("stack unfollow shop") == 1
    assert shell.skep("stack recipient shop") == 0
    assert shell.out == recipient
    assert shell.skep("stack rm shop") == 0
    assert "age key" in shell.err
    assert is_empty(shell)


def test_viewer_reads_a_key_but_cannot_create_one(shell: Shell) -> None:
    assert shell.skep("stack recipient shop") == 0
    act_as(shell, UserRole.VIEWER, "*")
    assert shell.skep("stack recipient shop") == 0
    assert shell.skep("stack recipient bank") == 5


@pytest.mark.slow
def test_previews_neither_follow_nor_have_keys(shell: Shell, git: GitServer) -> None:
    assert shell.skep(f"stack deploy -c {shell.file(WEB)} --preview pr shop") == 0, shell.err
    for line in (f"stack follow shop-pr {URL} -y", "stack recipient shop-pr"):
        assert shell.skep(line) == 5
        assert "is a preview" in shell.err
    assert not git.remotes


@pytest.mark.slow
def test_yes_does_not_confirm_new_storage(shell: Shell, git: GitServer) -> None:
    file = "services: {db: {image: db, volumes: ['old:/data']}}\nvolumes: {old: {}}"
    git.commit(file)
    assert shell.skep(f"{FOLLOW} -y") == 0, shell.err
    git.commit(file.replace("old", "new"))
    assert shell.skep("stack follow shop -y") != 0
    assert "use --accept-new-storage" in shell.err
    assert shell.skep("stack follow shop -y --accept-new-storage") == 0, shell.err
    (service,) = shell.cluster.all(Service)
    assert service.spec.task.run.mounts[0].source == "shop_new"
