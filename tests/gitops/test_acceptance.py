"""The life of stacks that follow Gitea, with sops, age, a registry and three managers.

Results are checked outside Skep: in the application's responses, and in its processes. After each
test, everything that Skep has shown or logged is searched for passwords, tokens and private keys.
"""

from __future__ import annotations

import base64
import re
import subprocess
import urllib.parse
from collections.abc import Callable, Iterator

import pytest

from skep.domain.rows.git import AttemptState
from tests.gitops.leaks import find_leaks
from tests.gitops.site import CANARY, WITHIN_S, App, Site, create_site
from tests.support.gitea import gitea
from tests.support.local_cluster import eventually

pytestmark = [pytest.mark.timeout(900)]

# Failing polls are reported about 6 minutes after the last successful one.
OUTAGE_REPORTED_S = 480.0


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with create_site(tmp_path_factory.mktemp("site")) as started:
        yield started


@pytest.fixture
def app(site: Site) -> Iterator[App]:
    created = App(site, f"shop{next(site.ports)}")
    yield created
    print(created.describe())
    site.check_hidden(created.name)
    site.skep("stack", "rm", created.name)


@pytest.fixture(scope="module")
def stranded(site: Site) -> Iterator[App]:
    """A stack whose Git server is down. Other tests run while its notification becomes due."""
    with gitea(site.directory / "down", site.host) as server:
        created = App(site, "stranded", server)
        created.follow()
        server.stop()
        yield created


def test_outage_is_shown_and_changes_nothing(site: Site, stranded: App) -> None:
    containers = stranded.list_containers()
    stranded.send_webhook()
    error = eventually(lambda: stranded.source.poll_error, WITHIN_S, "a poll fails")
    assert "refused" in error
    assert "refused" in stranded.describe()
    assert "refused" in site.skep("stack", "follow", stranded.name, "--yes", fails=True)
    stranded.wait_for_response("1 a")
    assert stranded.list_containers() == containers


def test_push_deploys_only_what_has_changed(site: Site, app: App) -> None:
    app.follow()
    assert app.read_password() == f"{CANARY}-1"
    second = app.push("2")
    app.wait_for_release(second, "2 a")
    assert second[:7] in app.describe()
    assert second[:7] in site.skep("history", "-p", app.name)
    assert "GitDeploy" in site.skep("audit", "--no-trunc")

    containers = app.list_containers()
    # Rotating the data key changes every encrypted value, but no password.
    site.sops(app.repository.directory, "rotate", "-i", ".env")
    app.wait_for_attempt(app.repository.commit({"README": "Hello"}), AttemptState.UNCHANGED)
    app.wait_for_attempt(app.repository.commit({"compose.yaml": None}), AttemptState.REJECTED)
    assert app.list_containers() == containers

    third = app.push("3", tag="2")
    assert f"{app.name}:2" in app.wait_for_attempt(third, AttemptState.RETRYING).error
    assert app.list_containers() == containers
    app.push_image("2", "b")
    app.wait_for_release(third, "3 b")
    assert app.list_deployed() == [app.first_commit, second, third]


@pytest.mark.parametrize("failure_action", ["rollback", "pause"])
def test_bad_release_runs_once_and_does_not_block_its_fix(
    site: Site, app: App, failure_action: str
) -> None:
    app.follow()
    bad = app.push("bad", failure_action=failure_action)
    site.wait_for_message(f"Release of stack {app.name} failed")
    assert "push a fix" in app.describe()
    errors = site.skep("service", "ps", f"{app.name}_web", "--no-trunc")
    assert "cannot connect to postgres://app:" in errors

    app.wait_for_attempt(app.repository.commit({"README": "Hello"}), AttemptState.UNCHANGED)
    assert "push a fix" in app.describe()
    fix = app.push("2")
    app.wait_for_release(fix, "2 a")
    assert "push a fix" not in app.describe()
    assert app.list_deployed() == [app.first_commit, bad, fix]


def test_force_push_and_rewind_over_ssh(site: Site, app: App) -> None:
    key, file = app.repository.add_deploy_key(), site.directory / "deploy-key"
    file.write_text(key.secret)
    # This line of the file encodes a part of the private key.
    site.secrets.add(key.secret.splitlines()[4])
    app.follow(app.repository.ssh_url, f"--identity-file={file}")
    second = app.push("2")
    app.wait_for_release(second, "2 a")
    amended = app.repository.commit({"compose.yaml": app.render("3")}, amend=True)
    app.wait_for_release(amended, "3 a")
    app.wait_for_release(app.repository.force_push(app.first_commit), "1 a")
    assert app.list_deployed() == [app.first_commit, second, amended, app.first_commit]

    app.server.revoke(key)
    app.push("4")
    eventually(lambda: app.source.poll_error, WITHIN_S, "the key is refused")
    app.wait_for_response("1 a")


def test_rollback_restores_a_rotated_secret_and_pauses(site: Site, app: App) -> None:
    app.follow()
    app.rotate(f"{CANARY}-2")
    app.wait_for_release(app.push("1"), "1 a")
    assert app.read_password() == f"{CANARY}-2"

    site.skep("rollback", "-p", app.name)
    app.wait_for_response("1 a")
    assert app.read_password() == f"{CANARY}-1"
    assert "paused after a manual rollback" in app.describe()
    commit = app.push("2")
    app.send_webhook()
    # Unconfirmed, the command only shows the plan.
    assert "--yes" in site.skep("stack", "follow", app.name, fails=True)
    app.wait_for_response("1 a")
    assert commit not in app.list_deployed()

    site.skep("stack", "follow", app.name, "--yes")
    app.wait_for_release(commit, "2 a")
    assert app.read_password() == f"{CANARY}-2"


def test_damaged_secrets_are_rejected_without_being_quoted(site: Site, app: App) -> None:
    app.follow()
    containers, file = app.list_containers(), app.repository.directory / ".env"
    good = file.read_text()

    def check_rejected(reason: str, files: dict[str, str]) -> str:
        commit = app.repository.commit(files)
        assert reason in app.wait_for_attempt(commit, AttemptState.REJECTED).error
        assert reason in site.skep("stack", "follow", app.name, "--yes", fails=True)
        return commit

    check_rejected("MAC", {".env": f"ADDED_unencrypted=1\n{good}"})
    app.encrypt(f"{CANARY}-2", re.findall(r"age1\w+", site.key)[0])
    check_rejected("recipient", {})
    misplaced = {".env": good, "compose.yaml": app.render("2", tag="${PASSWORD}")}
    commit = check_rejected("PASSWORD", misplaced)
    site.wait_for_message(f"Stack {app.name} has rejected commit {commit[:12]}")
    assert app.list_containers() == containers


def test_revoked_token_is_shown_until_it_is_replaced(site: Site, app: App) -> None:
    app.follow()
    app.server.revoke(app.token)
    commit = app.push("2")
    eventually(lambda: app.source.poll_error, WITHIN_S, "the token is refused")
    assert "credentials" in app.describe()
    replace = ("stack", "follow", app.name, "--yes", "--password-stdin")
    assert "credentials" in site.skep(*replace, stdin=app.token.secret, fails=True)
    token = app.create_token().secret
    url = app.repository.https_url.replace("//", f"//ada:{token}@")
    assert "password" in site.skep("stack", "follow", app.name, url, "--yes", fails=True)
    app.wait_for_response("1 a")

    site.skep(*replace, stdin=token)
    app.wait_for_release(commit, "2 a")
    app.wait_for_release(app.push("3"), "3 a")


def test_leader_dies_during_the_fetch_and_during_the_rollout(site: Site, app: App) -> None:
    cluster, server = site.cluster, app.server
    app.follow(has_webhook=False)
    commit = app.repository.commit({"compose.yaml": app.render("held")}, branch="next")
    bare = server.root / f"data/gitea-repositories/{app.repository.name}.git"
    leader = cluster.leader()
    with server.suspended():
        app.repository.git(f"--git-dir={bare}", "update-ref", "refs/heads/main", commit)
        app.send_webhook(leader)
        search = ("pgrep", f"--parent={cluster.pid_of(leader)}", "--full", "reader read")
        eventually(lambda: not subprocess.run(search, check=False).returncode, WITHIN_S, "a fetch")
        (old,) = app.list_containers()
        cluster.kill(leader)
    app.wait_for_attempt(commit, AttemptState.DEPLOYED)
    cluster.start(leader)

    (new,) = eventually(lambda: {*app.list_containers()} - {old}, WITHIN_S, "the rollout starts")
    eventually(lambda: all(node["status"] == "ready" for node in cluster.nodes()), WITHIN_S)
    leader = cluster.leader()
    cluster.kill(leader)
    eventually(lambda: cluster.has_leader() and cluster.leader() not in ("", leader), WITHIN_S)
    cluster.start(leader)
    subprocess.run(
        ("docker", "-H", site.engine.url, "exec", new, "mkdir", "/tmp/ready"), check=True
    )
    app.wait_for_release(commit, "held a")

    polled_at_ns = app.source.polled_at_ns
    app.send_webhook(cluster.leader())
    eventually(lambda: app.source.polled_at_ns != polled_at_ns, WITHIN_S, "the new leader polls")
    assert (app.list_deployed(), app.list_containers()) == ([app.first_commit, commit], [new])


def test_moved_tag_is_reported_and_then_followed(site: Site, app: App) -> None:
    app.follow()
    app.push_image("1", "b")
    assert "the tag has a newer image" in site.skep("image", "outdated", app.name, fails=True)
    site.wait_for_message(f"Update available for {site.registry.server}/{app.name}:1")
    app.wait_for_release(app.push("2"), "2 a")

    opt_in = '    x-auto-update: {schedule: "* * * * *", stable_for: 0s}\n'
    app.repository.commit({"compose.yaml": app.render("2") + opt_in})
    app.wait_for_response("2 b")
    assert app.read_password() == f"{CANARY}-1"
    app.wait_for_release(app.push("3"), "3 b")
    assert "up to date" in site.skep("image", "outdated", app.name)


def test_search_finds_a_value_that_is_not_encrypted(site: Site, app: App) -> None:
    decoy = "decoy/5b2e+11=a07c"
    app.follow()
    app.wait_for_release(app.repository.commit({".env": f"PASSWORD={decoy}\n"}), "1 a")
    assert {"commands", "events", "Docker API"} <= {*find_leaks(site.collect(app.name), [decoy])}


@pytest.mark.parametrize("prefix", [b"", b"a", b"a:"])
@pytest.mark.parametrize(
    "encode", [base64.b64encode, base64.b16encode, bytes.hex, urllib.parse.quote_plus]
)
def test_search_finds_encoded_values(encode: Callable[[bytes], object], prefix: bytes) -> None:
    sources = {"leak": str(encode(prefix + CANARY.encode() + b"!")).encode(), "other": b"canary"}
    assert [*find_leaks(sources, [CANARY])] == ["leak"]


def test_outage_is_notified_and_ends_by_itself(site: Site, stranded: App) -> None:
    subject = f"Polling the repository of stack {stranded.name}"
    message = site.wait_for_message(f"{subject} keeps failing", OUTAGE_REPORTED_S)
    assert "Last successful poll" in message
    stranded.server.start()
    stranded.wait_for_release(stranded.push("2"), "2 a")
    site.wait_for_message(f"{subject} has recovered")
    site.check_hidden(stranded.name)
    site.skep("stack", "rm", stranded.name)


def test_restored_cluster_waits_for_resume_and_has_the_key(site: Site, app: App) -> None:
    app.follow(has_webhook=False)
    backup = site.export()
    site.check_hidden(app.name)
    site.cluster.down()
    assert app.list_containers() == []
    app.rotate(f"{CANARY}-2")
    commit = app.push("2")

    site.start_cluster("second", "cluster", "restore", str(backup))
    app.send_webhook()
    app.wait_for_response("1 a")
    # A restart takes longer than a webhook's deploy would.
    site.skep("service", "update", "--force", f"{app.name}_web")
    app.wait_for_response("1 a")
    assert (app.read_password(), app.source.head) == (f"{CANARY}-1", app.first_commit)
    assert "skep cluster resume" in app.describe()

    site.skep("cluster", "resume")
    app.wait_for_release(commit, "2 a")
    assert app.read_password() == f"{CANARY}-2"
