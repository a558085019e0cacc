"""State, packages and peers of releases before 0.4.0 are rejected, and nothing is changed."""

from __future__ import annotations

import asyncio
import configparser
import io
import json
import subprocess
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from deploy.package import build
from skep.cli.context import userfile
from skep.client import backupfile
from skep.discovery import layout
from skep.domain.base import ClusterId, NodeId
from skep.domain.compatibility import EarlierRelease, check_package_release
from skep.domain.messages.execution import ReleasePackage
from skep.domain.messages.managers import BackupChunk, BackupHeader
from skep.errors import CallError, Code, Rejected
from skep.machine.packages import read_package
from skep.manager.database.raft.core import codec, records
from skep.rpc.errors import grpc
from skep.rpc.transport import GrpcTransport
from skep.runtime.disk import RealDisk
from skep.runtime.env import Service
from skep.worker.adapters.installation import start_installation
from skep.worker.agent import state_store
from skep.worker.core.state import Change
from tests.support.debs import write_package
from tests.support.release_samples import CURRENT_FILES, read_database, unpack
from tests.support.sources import ROOT

REASON = "a Skep release before 0.4.0"
DEADLINE_S = 30.0
METHOD = "skep.v1.Control/RemoveStack"
# The identity.json of an earlier release, which has no format.
IDENTITY = {
    "identity": {"cluster_id": "c1", "role": "worker", "name": "n1"},
    "begins_ns": 1,
    "expires_ns": 2,
}


def write_identity(directory: Path, **fields: object) -> None:
    directory.mkdir(parents=True)
    (directory / "identity.json").write_text(json.dumps(IDENTITY | fields))


def list_files(root: Path) -> dict[Path, tuple[int, int]]:
    return {path: (path.stat().st_mtime_ns, path.stat().st_size) for path in root.rglob("*")}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("unit", "package"),
    [(layout.MANAGER, "manager"), (layout.AGENT, "worker"), (layout.NETPROXY, "netproxy")],
)
def test_daemon_exits_for_good_and_changes_nothing(unit: str, package: str, tmp_path: Path) -> None:
    paths = layout.Layout(str(tmp_path))
    addresses = layout.Addresses("127.99.0.1", "127.99.0.1", "127.99.0.1")
    settings = layout.NodeSettings("n1", "n1", "c1", addresses, ("127.99.0.1:7410",), "relay")
    manager = dict.fromkeys(("name", "node_id", "cluster_id", "control", "raft", "metrics"), "")
    config = {
        layout.AGENT: layout.agent_config(paths, settings),
        layout.NETPROXY: layout.netproxy_config(paths, settings),
        layout.MANAGER: {
            **manager,
            **{"raft_id": 1, "peers": {}, "block": 99},
            **{"identity": str(paths.manager_identity), "data_dir": str(paths.manager_state)},
        },
    }[unit]
    paths.config.mkdir(parents=True)
    paths.config_file(unit).write_text(json.dumps(config))
    write_identity(paths.agent_identity)
    write_identity(paths.manager_identity)
    paths.netproxy_state.mkdir()
    before = list_files(tmp_path)

    module = (sys.executable, "-m", f"skep.{package}.main")
    result = subprocess.run(
        (*module, "--config", paths.config_file(unit)),
        capture_output=True,
        text=True,
        timeout=DEADLINE_S,
        check=False,
    )

    [message] = result.stderr.splitlines()
    assert f"identity was written by {REASON}" in message
    assert list_files(tmp_path) == before
    service = configparser.ConfigParser(strict=False, interpolation=None)
    service.read(ROOT / f"deploy/systemd/{unit}.service")
    assert str(result.returncode) == service["Service"]["RestartPreventExitStatus"]


def test_database_is_rejected(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    unpack(CURRENT_FILES, tmp_path)
    monkeypatch.setattr(records, "OLDEST_FORMAT", records.FORMAT + 1)
    with pytest.raises(EarlierRelease, match="the database was written by"):
        asyncio.run(read_database(tmp_path))


def test_agent_state_is_not_quarantined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    ids = (ClusterId("c1"), NodeId("n1"))
    with closing(RealDisk(tmp_path)) as disk:
        with monkeypatch.context() as patch:
            patch.setattr(state_store, "STATE_FORMAT", 1)
            with closing(state_store.StateStore.open(disk, *ids)) as store:
                asyncio.run(store.save(Change()))
        before = list_files(tmp_path)
        with pytest.raises(EarlierRelease):
            state_store.StateStore.open(disk, *ids)
        assert list_files(tmp_path) == before


def test_cluster_backup_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    header = BackupHeader(cluster_id=ClusterId("c1"), version=1, wall_ns=1, release="0.3.0")
    with monkeypatch.context() as patch:
        patch.setattr(backupfile, "FORMAT", 1)
        data = backupfile.BackupWriter().add(BackupChunk(head=header))
    with pytest.raises(EarlierRelease, match="the cluster backup was written by"):
        next(backupfile.read_backup(io.BytesIO(data).read, str))


def test_credentials_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "anna.skep").write_text(json.dumps({"format": 1, **IDENTITY}))
    with pytest.raises(EarlierRelease):
        userfile.read(tmp_path / "anna.skep")


def test_server_rejects_an_earlier_client_and_keeps_serving() -> None:
    received: list[bytes] = []

    async def handle(request: bytes) -> bytes:
        received.append(request)
        return b""

    async def test() -> None:
        transport = GrpcTransport()
        listener = await transport.listen("127.0.0.1:0", Service({METHOD: handle}))
        async with grpc.aio.insecure_channel(listener.address) as earlier:
            for method in (METHOD, "skep.v1.People/ListUsers"):
                call: Any = earlier.unary_unary(f"/{method}")
                with pytest.raises(grpc.aio.AioRpcError) as caught:
                    await call(b"old", metadata=(("skep-encoding", "msgpack"),), timeout=DEADLINE_S)
                assert caught.value.code() is grpc.StatusCode.FAILED_PRECONDITION
                assert f"the caller runs {REASON}" in str(caught.value.details())
        channel = transport.channel(listener.address)
        await channel.call(METHOD, b"new", deadline_s=DEADLINE_S)
        await channel.close()
        await listener.close()

    asyncio.run(test())
    assert received == [b"new"]


def test_client_reports_an_earlier_server_which_does_not_run_the_call() -> None:
    received: list[bytes] = []

    async def handle(request: bytes, _context: object) -> bytes:
        received.append(request)
        return b""

    async def test() -> None:
        server, (service, _, name) = grpc.aio.server(), METHOD.partition("/")
        handlers: Any = {name: grpc.unary_unary_rpc_method_handler(handle)}
        server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler(service, handlers),))
        address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
        await server.start()
        channel = GrpcTransport().channel(address)

        async def read_stream() -> bytes | None:
            return await (await channel.open(METHOD, deadline_s=DEADLINE_S)).receive()

        for attempt in (channel.call(METHOD, b"", deadline_s=DEADLINE_S), read_stream()):
            with pytest.raises(CallError, match=f"{address} runs {REASON}") as caught:
                await attempt
            assert caught.value.code is Code.FAILED_PRECONDITION
        await channel.close()
        await server.stop(None)

    asyncio.run(test())
    assert received == []


def test_earlier_manager_cannot_link() -> None:
    with pytest.raises(codec.FrameInvalid, match=f"the peer runs {REASON}"):
        codec.validate_hello(codec.Hello(2, "c1", 2), "c1", 1, None)


@pytest.mark.parametrize("release", ["0.4.0", "0.4.0.1", "0.10.0", "1.0"])
def test_later_packages_are_accepted(release: str) -> None:
    check_package_release(release)


def test_upgrade_to_an_earlier_package_is_rejected(tmp_path: Path) -> None:
    control = "Package: skep\nVersion: 0.3.0\nArchitecture: amd64\n"
    with pytest.raises(EarlierRelease, match=r"version 0\.3\.0"):
        read_package(write_package(tmp_path / "skep.deb", control))
    package = ReleasePackage(release="0.3.0", size_bytes=1, sha256="")
    with pytest.raises(EarlierRelease):
        asyncio.run(start_installation(tmp_path / "upgrade", package))


def test_agent_does_not_install_the_previous_release(tmp_path: Path) -> None:
    package = ReleasePackage(release="0.4.0", size_bytes=1, sha256="")
    with pytest.raises(Rejected, match="cannot downgrade"):
        asyncio.run(start_installation(tmp_path / "upgrade", package))


@pytest.mark.parametrize(
    ("arguments", "identity", "error"),
    [
        ("upgrade 0.3.0", None, "the installed package contains"),
        ("install", {}, "the state in /var/lib/skep-* was written by"),
        ("install 0.3.0", {}, "the state in /var/lib/skep-* was written by"),
        ("install 0.3.0", None, ""),
        ("upgrade 0.4.0", {"format": 1}, ""),
    ],
)
def test_package_does_not_install_over_an_earlier_release(
    arguments: str, identity: dict[str, int] | None, error: str, tmp_path: Path
) -> None:
    if identity is not None:
        write_identity(layout.Layout(str(tmp_path)).agent_identity, **identity)
    result = subprocess.run(
        ("sh", "-ec", build.render_release_check(), "preinst", *arguments.split()),
        env={"DPKG_ROOT": str(tmp_path)},
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.returncode == bool(error)
    assert result.stderr == (f"skep: {EarlierRelease(error)}\n" if error else "")
