"""The code of the child that reads repositories, run in this process against dulwich's server."""

from __future__ import annotations

import io
import socket
import subprocess
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
from dulwich import pack
from dulwich.object_format import SHA1
from dulwich.objects import Blob, Commit, ObjectID, Tag
from dulwich.protocol import pkt_line
from dulwich.refs import Ref

from skep.domain.base import replace
from skep.domain.rows.git import GitCredentials, GitSpec
from skep.manager.controllers.git.adapters import objects, reader, session, sockets
from skep.manager.controllers.git.core.reports import encode_basic_credentials
from skep.manager.controllers.git.core.repositories import Remote
from tests.support import sshd
from tests.support.git_server import GitServer, git_server
from tests.support.repositories import compose, get_image, read_in_process

DISCOVERY = "/info/refs?service=git-upload-pack"
ADVERTISEMENT = {"Content-Type": "application/x-git-upload-pack-advertisement"}


@pytest.fixture
def server(tmp_path: Path) -> Iterator[GitServer]:
    with git_server(tmp_path) as running:
        running.commit({"compose.yaml": compose("web:1")})
        yield running


def get_error(remote: Remote) -> str:
    return read_in_process(remote).head.error


def get_rejection(remote: Remote) -> str:
    result = read_in_process(remote)
    assert result.head.commit
    assert result.stack is not None
    return result.stack.errors[0]


def serve_pack(server: GitServer, data: bytes) -> None:
    body = b"0000" + pkt_line(b"NAK\n") + pkt_line(b"\x01" + data) + b"0000"
    headers = {"Content-Type": "application/x-git-upload-pack-result"}
    server.responses["/shop/git-upload-pack"] = "200 OK", headers, body


def test_branches_and_annotated_tags(server: GitServer) -> None:
    commit = server.commit({"compose.yaml": compose("web:2")}, "release/next")
    target = server.repository[ObjectID(commit.encode())].copy()
    assert isinstance(target, Commit)
    target.author_time, target.commit_time = 1, 1_700_000_000
    server.repository.object_store.add_object(target)
    commit, tag = target.id.decode(), Tag()
    tag.name, tag.message, tag.object = b"v2", b"Release\n", (type(target), target.id)
    server.repository.object_store.add_object(tag)
    server.repository.refs[Ref(b"refs/tags/v2")] = tag.id
    result = read_in_process(server.remote())
    assert (result.head.reference, get_image(result)) == ("refs/heads/main", "web:1")
    result = read_in_process(server.remote(reference="refs/tags/v2"))
    assert (result.head.commit, get_image(result)) == (commit, "web:2")
    assert result.committed_at_s == target.commit_time
    assert 'no branch "next"' in get_error(server.remote(reference="refs/heads/next"))


def test_empty_repository(tmp_path: Path) -> None:
    with git_server(tmp_path) as server:
        assert "the repository is empty" in get_error(server.remote())


def test_only_admins_reach_loopback(server: GitServer) -> None:
    for host in ("127.0.0.1", "localhost", "2130706433", "[::ffff:127.0.0.1]", "0.0.0.0"):
        for scheme in ("https", "ssh"):
            spec = GitSpec(url=f"{scheme}://{host}:{server.server_port}/shop")
            assert "only admins may connect" in get_error(Remote(spec=spec))
    assert server.authorizations == []


def test_redirects_are_checked_like_urls(
    server: GitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "is_unrestricted", lambda address: address == "127.0.0.1")
    location = {"Location": f"https://127.0.0.2/shop{DISCOVERY}"}
    server.responses["/old/info/refs"] = "302 Found", location, b""
    assert "only admins may connect" in get_error(replace(server.remote("/old"), is_admin=False))


def test_credentials_stay_on_their_server(server: GitServer, tmp_path: Path) -> None:
    with git_server(tmp_path) as other:
        other.commit({"compose.yaml": compose("web:2")})
        for path, url in (("/renamed", ""), ("/moved", other.url)):
            location = {"Location": f"{url}/shop{DISCOVERY}"}
            server.responses[f"{path}/info/refs"] = "301 Moved", location, b""
        assert get_image(read_in_process(server.remote("/renamed", password="token"))) == "web:1"
        assert get_image(read_in_process(server.remote("/moved", password="token"))) == "web:2"
    assert all(server.authorizations)
    assert other.authorizations == ["", ""]


@pytest.mark.parametrize(
    ("status", "headers", "expected"),
    [
        ("200 canary", {"Content-Type": "text/canary"}, "smart HTTP protocol"),
        ("200 OK", ADVERTISEMENT, "does not follow Git's protocol"),
        ("503 canary", {}, "HTTP status 503"),
        ("401 canary", {}, "follow it with an access token"),
        ("302 Found", {"Location": "/login?canary"}, "not an HTTPS Git repository"),
        ("302 Found", {"Location": f"http://canary/a{DISCOVERY}"}, "not an HTTPS Git repository"),
        ("302 Found", {"Location": f"/shop{DISCOVERY}"}, "redirects too often"),
    ],
)
def test_responses_of_other_services_are_not_quoted(
    server: GitServer, status: str, headers: dict[str, str], expected: str
) -> None:
    server.responses["/shop/info/refs"] = status, headers, b"canary\trefs/heads/main\n"
    error = get_error(server.remote())
    assert expected in error
    assert "canary" not in error


def test_messages_of_git_servers_are_sanitized(server: GitServer) -> None:
    remote = server.remote(password="canary")
    message = f"ERR bad\x1b\ncanary {encode_basic_credentials(remote.credentials)} {'x' * 5000}"
    server.responses["/shop/info/refs"] = "200 OK", ADVERTISEMENT, pkt_line(message.encode())
    error = get_error(remote)
    assert error.startswith("the Git server reported: bad  *** *** xxx")
    assert len(error) < 250


def test_certificates_are_verified(server: GitServer, tmp_path: Path) -> None:
    remote = server.remote(password="token")
    (tmp_path / "other").mkdir()
    with git_server(tmp_path / "other") as other:
        untrusted = replace(remote.spec, ca_certificate=other.remote().spec.ca_certificate)
    misnamed = replace(remote.spec, url=remote.spec.url.replace("127.0.0.1", "localhost"))
    for spec in (untrusted, misnamed):
        assert "is not trusted" in get_error(replace(remote, spec=spec))
    assert server.authorizations == []


@pytest.mark.host("ssh", "sshd")
def test_host_key_is_reported_and_pinned(tmp_path: Path) -> None:
    machine = sshd.SshServer(tmp_path)
    actual, other = machine.host_key, sshd.write_key(tmp_path / "other")
    listing = subprocess.check_output(("ssh-keygen", "-lf", tmp_path / "host.pub"), text=True)
    with machine.running():
        url = f"ssh://{sshd.USER}@127.0.0.1:{machine.port}/shop"
        for pinned in ("", actual):
            remote = Remote(spec=GitSpec(url=url, host_key=pinned), is_admin=True)
            head = read_in_process(remote).head
            assert head.host_key == actual
            assert "requires an SSH key" in head.error
        credentials = GitCredentials(ssh_key=machine.key.read_text())
        remote = replace(remote, spec=GitSpec(url=url, host_key=other), credentials=credentials)
        head = read_in_process(remote).head
    assert f"has changed to {listing.split()[1]}" in head.error
    assert (head.host_key, machine.logins) == ("", [])


@pytest.mark.slow
def test_limits_reject_the_commit(server: GitServer, monkeypatch: pytest.MonkeyPatch) -> None:
    server.commit({"compose.yaml": compose("web:1"), "zeros": bytes(2 << 20)})
    monkeypatch.setattr(objects, "UNPACKED_LIMIT_BYTES", 1 << 20)
    assert "unpacks to more than 1 MiB; enable partial clones" in get_rejection(server.remote())
    monkeypatch.setattr(session, "DOWNLOAD_LIMIT_BYTES", 1000)
    assert "needs a download of more than" in get_rejection(server.remote())


def test_deltas_count_with_their_full_size(
    server: GitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    store, text = server.repository.object_store, f"{'#' * 100_000}\n{compose('web:2')}".encode()
    server.commit({"compose.yaml": text})
    base, target = Blob.from_string(text + b"\n"), Blob.from_string(text)
    delta = pack.UnpackedObject(
        pack.REF_DELTA,
        delta_base=base.sha().digest(),
        decomp_chunks=list(pack.create_delta(base.data, text)),
        sha=target.sha().digest(),
    )
    rest = [store[object_id] for object_id in store if object_id != target.id]
    # The delta precedes its base.
    records, data = [delta, *map(pack.full_unpacked_object, (base, *rest))], io.BytesIO()
    pack.write_pack_data(data.write, iter(records), num_records=len(records), object_format=SHA1)
    serve_pack(server, data.getvalue())
    assert get_image(read_in_process(server.remote())) == "web:2"
    monkeypatch.setattr(objects, "UNPACKED_LIMIT_BYTES", 150_000)
    assert "unpacks to more than" in get_rejection(server.remote())


def test_incomplete_fetches_are_not_blamed_on_the_commit(server: GitServer) -> None:
    store, data = server.repository.object_store, io.BytesIO()
    without_files = [store[key] for key in store if not isinstance(store[key], Blob)]
    pack.write_pack_objects(data, without_files, object_format=SHA1)
    serve_pack(server, data.getvalue())
    assert "incomplete commit" in get_error(server.remote())
    serve_pack(server, data.getvalue()[:-30])
    assert "corrupt pack" in get_error(server.remote())


def test_poll_merges_lookups_and_does_not_wait_for_silent_servers(
    server: GitServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    other = server.commit({}, "other")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        stalled = replace(server.remote().spec, url=f"https://{address}/shop")
        remotes = [server.remote(reference=name) for name in ("", "refs/heads/other") * 10]

        def end_silence(index: int, result: object) -> None:
            if index == len(remotes):
                silent.accept()[0].close()

        with mock.patch.object(reader, "_report", side_effect=end_silence) as report:
            reader.poll([Remote(spec=stalled, is_admin=True), *remotes])
        heads = {call.args[0]: call.args[1].head for call in report.call_args_list}
        assert list(heads) == [*range(1, 21), 0]
        assert heads[20].commit == other != heads[19].commit
        assert len(server.authorizations) == 1

        monkeypatch.setattr(sockets, "SILENCE_LIMIT_S", 0.05)
        assert "did not respond" in get_error(Remote(spec=stalled, is_admin=True))
