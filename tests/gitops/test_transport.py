"""`ChildRepositories` against a real Gitea, over HTTPS and SSH."""

from __future__ import annotations

import asyncio
import itertools
import os
import resource
from collections.abc import Callable, Iterator

import pytest

from skep.domain.base import encode, replace
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.manager.controllers.git.adapters.child import ChildRepositories
from skep.manager.controllers.git.adapters.session import Session, Target
from skep.manager.controllers.git.core.reports import DOWNLOAD_LIMIT_BYTES
from skep.manager.controllers.git.core.repositories import Head, ReadResult, Remote
from tests.support.gitea import Gitea, Repository, find_machine_address, generate_ssh_key, gitea
from tests.support.repositories import compose, get_image, poll, read, read_in_process

MAIN = "refs/heads/main"
NUMBERS = itertools.count()
Follow = Callable[[Repository], Remote]


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Gitea]:
    with gitea(tmp_path_factory.mktemp("gitea"), find_machine_address()) as running:
        yield running


@pytest.fixture
def repository(server: Gitea) -> Repository:
    return server.create_repository(f"shop-{next(NUMBERS)}")


def over_https(server: Gitea, repository: Repository, token: str = "") -> Remote:
    spec = GitSpec(url=repository.https_url, ca_certificate=server.ca_certificate)
    return Remote(spec=spec, credentials=GitCredentials(password=token))


def over_ssh(repository: Repository, key: str) -> Remote:
    return Remote(spec=GitSpec(url=repository.ssh_url), credentials=GitCredentials(ssh_key=key))


@pytest.fixture(params=["https", "ssh"])
def follow(request: pytest.FixtureRequest, server: Gitea) -> Follow:
    if request.param == "https":
        return lambda repository: over_https(server, repository, server.create_token().secret)
    return lambda repository: over_ssh(repository, repository.add_deploy_key().secret)


def change(remote: Remote, **fields: str) -> Remote:
    return replace(remote, spec=replace(remote.spec, **fields))


def test_reads_follow_pushes_force_pushes_and_rewinds(
    repository: Repository, follow: Follow
) -> None:
    remote = follow(repository)
    assert "the repository is empty" in read(remote).head.error
    first = repository.commit({"compose.yaml": compose("web:1")}, "Add the\tshop\n\nDetails")
    result = read(remote)
    assert (result.head.commit, result.head.reference) == (first, MAIN)
    assert (result.subject, get_image(result)) == ("Add the shop", "web:1")
    assert read(remote, known_commit=first) == ReadResult(head=result.head)

    repository.commit({"compose.yaml": compose("web:2")})
    repository.commit({"compose.yaml": compose("web:3")}, amend=True)
    assert get_image(read(remote, known_commit=first)) == "web:3"
    repository.force_push(first)
    assert read(remote) == result


@pytest.mark.parametrize("object_format", ["sha1", "sha256"])
def test_references_are_matched_in_full(server: Gitea, follow: Follow, object_format: str) -> None:
    repository = server.create_repository(f"refs-{next(NUMBERS)}", object_format=object_format)
    first = repository.commit({"compose.yaml": compose("web:1")})
    repository.tag("v1", annotated=True)
    second = repository.commit({"compose.yaml": compose("web:2")}, branch="release/next")
    repository.tag("main")
    remote = follow(repository)
    names = ("", MAIN, "refs/tags/v1", "refs/tags/main", "refs/heads/release", "refs/heads/next")
    heads = poll(*(change(remote, reference=name) for name in names))
    assert [head.commit for head in heads] == [first, first, first, second, "", ""]
    assert len(first) == (40 if object_format == "sha1" else 64)
    assert heads[4].error == (
        'the repository has no branch "release"; push it, or follow another branch (the default '
        'is branch "main")'
    )
    result = read(change(remote, reference="refs/tags/v1"))
    assert (result.head, get_image(result)) == (heads[2], "web:1")


def test_small_stack_in_a_repository_that_exceeds_the_download_limit(
    repository: Repository, follow: Follow
) -> None:
    files: dict[str, str | bytes] = {f"src/{i % 20}/{i}.txt": f"{i}\n" for i in range(1000)}
    files |= {f"deploy/site/{i}.html": f"page {i}\n" * 50 for i in range(20)}
    files["deploy/video.bin"] = os.urandom(DOWNLOAD_LIMIT_BYTES + 1)
    files["deploy/large.txt"] = os.urandom(40_000).hex()
    for name, volumes in (("a", "./site:/site:ro, ./large.txt:/l:ro"), ("b", "./video.bin:/v:ro")):
        files[f"deploy/{name}.yaml"] = f"{compose('web:1')}    volumes: [{volumes}]\n"
    commit = repository.commit(files)
    remote = follow(repository)

    result = read(replace(remote, spec=replace(remote.spec, files=("deploy/a.yaml",))))
    assert get_image(result) == "web:1"
    assert len(encode(result)) > 30_000

    result = read(replace(remote, spec=replace(remote.spec, files=("deploy/b.yaml",))))
    assert result.head.commit == commit
    assert result.stack is not None
    assert "needs a download of more than 64 MiB" in result.stack.errors[0]


def test_commit_that_disappears_before_its_fetch(
    server: Gitea, repository: Repository, follow: Follow, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = repository.commit({"compose.yaml": compose("web:1")})
    resolve = Session.resolve

    def resolve_and_replace(session: Session, reference: str) -> Target:
        target = resolve(session, reference)
        if target.commit.decode() == first:
            repository.commit({"compose.yaml": compose("web:2")}, amend=True)
            [bare] = server.root.glob(f"data/*/{repository.name}.git")
            repository.git(f"--git-dir={bare}", "reflog", "expire", "--expire=now", "--all")
            repository.git(f"--git-dir={bare}", "prune", "--expire=now")
        return target

    monkeypatch.setattr(Session, "resolve", resolve_and_replace)
    result = read_in_process(follow(repository))
    assert result.head.commit == repository.git("rev-parse", "HEAD") != first
    assert get_image(result) == "web:2"


def test_https_errors_say_what_to_fix(server: Gitea, repository: Repository) -> None:
    public = server.create_repository("public", private=False)
    commit = public.commit({"compose.yaml": compose("web:1")})
    server.create_user("eve")
    token, revoked, foreign = (server.create_token(user) for user in ("ada", "ada", "eve"))
    server.revoke(revoked)
    remote = over_https(server, repository, token.secret)
    cases = {
        over_https(server, repository): "or is private (HTTP status 401)",
        over_https(server, repository, revoked.secret): "rejected the credentials",
        over_https(server, repository, foreign.secret): "access is denied",
        change(remote, url=f"{server.url}/ada/missing.git"): "does not exist",
        change(remote, ca_certificate=""): "is not trusted: self-signed certificate",
        change(remote, url=f"https://{server.host}:{server.ssh_port}/a"): "port serves HTTPS",
        change(remote, url="https://git.invalid/a"): "cannot resolve git.invalid",
    }
    head, *heads = poll(over_https(server, public), *cases)
    assert head == Head(commit=commit, reference=MAIN)
    for head, expected in zip(heads, cases.values(), strict=True):
        assert expected in head.error
        assert not any(item.secret in head.error for item in (token, revoked, foreign))


def test_renamed_repository_is_found(server: Gitea, repository: Repository) -> None:
    repository.commit({"compose.yaml": compose("web:1")})
    server.call("PATCH", f"/repos/{repository.name}", {"name": "renamed"})
    assert get_image(read(over_https(server, repository, server.create_token().secret))) == "web:1"


def test_ssh_errors_say_what_to_fix(server: Gitea, repository: Repository) -> None:
    key, revoked = repository.add_deploy_key(), repository.add_deploy_key()
    server.revoke(revoked)
    remote, other = over_ssh(repository, key.secret), server.create_repository("other")
    cases = {
        over_ssh(repository, ""): "requires an SSH key",
        over_ssh(repository, revoked.secret): "as a deploy key",
        over_ssh(other, key.secret): "the SSH key may read the repository",
        change(remote, url=repository.ssh_url.replace("shop", "missing")): "Cannot find repository",
        over_ssh(repository, key.secret.replace("\n", "\nAAAA", 1)): "the SSH key is invalid",
        change(remote, host_key=generate_ssh_key()[1]): "has changed to SHA256:",
    }
    heads = poll(*cases)
    for head, expected in zip(heads, cases.values(), strict=True):
        assert expected in head.error
    assert [head.host_key for head in heads] == [*[server.host_key] * 4, "", ""]


def test_outage_and_changed_host_key(server: Gitea, repository: Repository) -> None:
    commit = repository.commit({"compose.yaml": compose("web:1")})
    https = over_https(server, repository, server.create_token().secret)
    ssh = change(over_ssh(repository, repository.add_deploy_key().secret), host_key=server.host_key)
    assert [head.commit for head in poll(https, ssh)] == [commit, commit]
    server.stop()
    try:
        assert all("connection refused" in head.error for head in poll(https, ssh))
        server.replace_host_key()
    finally:
        server.start()
    assert poll(https)[0].commit == commit
    assert "the host key of" in read(ssh).head.error


def test_polling_100_remotes_is_cheap(server: Gitea, repository: Repository) -> None:
    commit = repository.commit({"compose.yaml": compose("web:1")})
    remote = over_https(server, repository, server.create_token().secret)
    # Different usernames keep the lookups from being merged.
    remotes = [
        replace(remote, credentials=replace(remote.credentials, username=f"user-{i}"))
        for i in range(100)
    ]
    before = resource.getrusage(resource.RUSAGE_CHILDREN)
    heads = asyncio.run(ChildRepositories().poll(remotes))
    after = resource.getrusage(resource.RUSAGE_CHILDREN)
    cpu_s = after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime
    print(f"CPU time: {cpu_s:.2f} s")
    assert set(heads) == {Head(commit=commit, reference=MAIN)}
    assert 0 < cpu_s < 2
