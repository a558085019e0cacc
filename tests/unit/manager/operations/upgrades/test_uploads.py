"""Tests for the upload of an upgrade's package, from the client through the leader to a node."""

from __future__ import annotations

import hashlib
from unittest.mock import patch

import pytest

from skep.cli.commands.upgrade import follow_upgrade
from skep.client import Cluster, FailedPrecondition, Unavailable, connect, execution
from skep.domain.base import NodeId, replace
from skep.domain.messages.execution import ExecMessage, ReleasePackage, UpgradeRequest
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.upgrades import Upgrade, UpgradePackage, UpgradeTarget
from skep.manager.operations import transitions
from skep.manager.operations.core.step import Step
from tests.unit.manager.cluster.nodeproxy.proxying import M1, M2, Harness, run_scenario

DATA = bytes(range(256)) * 4096
PACKAGES = {"amd64": DATA}
PACKAGE = ReleasePackage(release="2", size_bytes=len(DATA), sha256=hashlib.sha256(DATA).hexdigest())


async def await_upload(harness: Harness, name: str = "w1", release: str = "2") -> Upgrade:
    upgrade = Upgrade(
        release=release,
        packages=(UpgradePackage(arch="amd64", sha256=PACKAGE.sha256),),
        pending=(UpgradeTarget(id=NodeId(name), name=name, arch="amd64"),),
        needs_upload=True,
    )
    phase = OperationPhase.PREPARING
    operation = Operation(id="u", kind=OperationKind.UPGRADE, phase=phase, upgrade=upgrade)
    await harness.execs[0].store.update(lambda tx: tx.create(operation))
    return upgrade


def get_operation(harness: Harness) -> Operation:
    [operation] = harness.execs[0].store.tables.all(Operation)
    return operation


async def send_all_but_the_end(cluster: Cluster) -> execution.Execution:
    request = ExecMessage(upgrade=UpgradeRequest(node="w1", package=PACKAGE))
    upload = await execution._open(cluster._caller, "Upgrade", request)
    await upload.send(DATA[:1000])
    return upload


@pytest.mark.slow
@pytest.mark.parametrize("address", [M1, M2])
def test_package_arrives_intact_and_only_once(address: str) -> None:
    async def body(harness: Harness) -> None:
        upgrade = await await_upload(harness)
        async with connect([address], env=harness.env) as cluster:
            await cluster.nodes.upload_package(upgrade, PACKAGES)
            with pytest.raises(FailedPrecondition, match="no upgrade is waiting"):
                await cluster.nodes.upload_package(upgrade, PACKAGES)
        (installation,) = harness.installations
        assert (installation.data, installation.package) == (DATA, PACKAGE)
        assert get_operation(harness).phase is OperationPhase.INSTALLING

    run_scenario(body)


def test_command_repeats_an_upload_that_did_not_reach_the_node(
    capsys: pytest.CaptureFixture[str],
) -> None:
    async def body(harness: Harness) -> None:
        upgrade = await await_upload(harness)
        installed = replace(upgrade, pending=(), done=("w1",), needs_upload=False)
        waiting = get_operation(harness)
        done = replace(waiting, phase=OperationPhase.COMPLETED, upgrade=installed)

        async def get(ref: str) -> Operation:
            harness.drops_requests = not harness.requests
            return done if harness.installations else waiting

        async with connect([M1], env=harness.env, deadline_s=1.0) as cluster:
            with patch.object(cluster.operations, "get", get):
                await follow_upgrade(cluster, waiting, PACKAGES)
        assert (len(harness.requests), len(harness.installations)) == (2, 1)
        assert capsys.readouterr().out == "w1: 2\n"

    run_scenario(body)


def test_rejection_by_the_node_fails_the_upgrade() -> None:
    async def body(harness: Harness) -> None:
        upgrade = await await_upload(harness, release="9.0")
        async with connect([M2], env=harness.env) as cluster:
            with pytest.raises(FailedPrecondition, match="there is no dpkg"):
                await cluster.nodes.upload_package(upgrade, PACKAGES)
        assert get_operation(harness).phase is OperationPhase.FAILED
        assert "cannot upgrade w1: there is no dpkg" in get_operation(harness).error

    run_scenario(body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "data", "error", "message"),
    [
        pytest.param("w1", b"other", FailedPrecondition, "with another package", id="checksum"),
        pytest.param("w2", DATA, Unavailable, "w2 is not connected", id="reconnecting"),
    ],
)
def test_upgrade_keeps_waiting_if_the_node_is_not_contacted(
    name: str, data: bytes, error: type[Exception], message: str
) -> None:
    async def body(harness: Harness) -> None:
        upgrade = await await_upload(harness, name)
        async with connect([M1], env=harness.env) as cluster:
            with pytest.raises(error, match=message):
                await cluster.nodes.upload_package(upgrade, {"amd64": data})
        assert (get_operation(harness).upgrade, harness.requests) == (upgrade, [])

    run_scenario(body)


@pytest.mark.slow
def test_upload_excludes_others_and_can_be_repeated_if_it_breaks_off() -> None:
    async def body(harness: Harness) -> None:
        upgrade = await await_upload(harness)
        async with connect([M1], env=harness.env) as cluster:
            first = await send_all_but_the_end(cluster)
            with pytest.raises(FailedPrecondition, match="another client"):
                await cluster.nodes.upload_package(upgrade, PACKAGES)
            await first.close()
            await harness.world.eventually("closed", harness.is_idle, within_s=5.0)
            await cluster.nodes.upload_package(upgrade, PACKAGES)
        assert get_operation(harness).phase is OperationPhase.INSTALLING

    run_scenario(body)


def test_nothing_is_installed_if_the_upgrade_is_canceled_during_the_upload() -> None:
    async def body(harness: Harness) -> None:
        await await_upload(harness)
        async with connect([M1], env=harness.env) as cluster:
            upload = await send_all_but_the_end(cluster)
            await harness.execs[0].store.update(
                lambda tx: transitions.cancel(Step(tx, "u", str), "ada", force=False)
            )
            await upload.end_input()
            with pytest.raises(Unavailable, match="was not installed"):
                await upload.receive()
            await upload.close()
        assert get_operation(harness).phase is OperationPhase.CANCELED

    run_scenario(body)
