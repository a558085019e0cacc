"""Tests for adding and removing managers, and for their status in `skep cluster`."""

from __future__ import annotations

import json
import random
import re

import pytest

from skep.cli.views.manager_status import summary
from skep.discovery.local import core
from skep.domain.base import NodeId, replace
from skep.domain.messages.checklist import ClusterStatus
from skep.domain.messages.managers import (
    ListManagersRequest,
    ListManagersResponse,
    ManagerElection,
    ManagerMetrics,
    ManagerRole,
    ManagerView,
)
from skep.errors import Rejected
from skep.runtime.env import RandomIds
from tests.support.inprocess.shell import Shell, columns
from tests.unit.manager.build import storage_node

METRICS = ManagerMetrics(
    term=7,
    last_index=120,
    commit_index=120,
    log_entries=100,
    log_bytes=3 << 20,
    snapshot_bytes=0,
    syncs=50,
    release="1.2",
    sync_median_ns=1_500_000,
    sync_p99_ns=4_000_000,
    sync_max_ns=9_000_000,
    election=ManagerElection(
        term=7, at_ns=1_000_000_000, reason="the previous leader transferred leadership"
    ),
)


def manager(number: int, role: ManagerRole = ManagerRole.VOTER) -> ManagerView:
    return ManagerView(
        node_id=NodeId(f"m{number}-id"),
        name=f"m{number}",
        raft_id=number,
        role=role,
        control_address=f"127.32.0.{number}:4000",
        raft_address=f"127.32.0.{number}:4001",
        is_reachable=True,
        lag=0,
        metrics=METRICS,
    )


LEADER = manager(1, ManagerRole.LEADER)


def unreachable(view: ManagerView) -> ManagerView:
    return replace(view, is_reachable=False, metrics=None, lag=None)


@pytest.fixture
def shell(shell: Shell) -> Shell:
    """A shell connected to a cluster with three managers."""
    shell.cluster.start(managers=3)
    return shell


def set_metrics(shell: Shell, metrics: ManagerMetrics, *names: str) -> None:
    """Replace the disk and election statistics that these managers report."""

    def change(status: ClusterStatus) -> ClusterStatus:
        views = (
            replace(v, metrics=metrics) if v.name in names else v for v in status.raft.managers
        )
        return replace(status, raft=replace(status.raft, managers=tuple(views)))

    shell.cluster.transport.edit("GetClusterStatus", ClusterStatus, change)


@pytest.mark.slow
def test_status_shows_the_leader_and_each_manager(shell: Shell) -> None:
    assert shell.skep("cluster transfer-leader m2") == 0
    assert shell.skep("cluster transfer-leader m1") == 0
    shell.cluster.kill_node("m3")
    response = shell.cluster.call("ListManagers", ListManagersRequest(), ListManagersResponse)
    metrics = response.managers[0].metrics
    assert metrics is not None
    election = metrics.election
    set_metrics(shell, replace(METRICS, election=election), "m1")
    assert shell.skep("cluster status") == 0
    headline, tolerance, _, header, *rows = shell.out.splitlines()
    assert headline.startswith("m1 is the leader since 20")
    assert headline.endswith("because the previous leader transferred leadership; term 3")
    assert tolerance == "2 of 3 voting managers are reachable: no further failures can be tolerated"
    assert columns(header)[:2] == ["MANAGER", "ROLE"]
    assert columns(rows[0]) == [
        *("m1", "Leader", "Reachable", "0", "3.0 MiB (100)"),
        *("1.5 / 4.0 / 9.0 ms", "127.32.0.1:4000"),
    ]
    assert re.fullmatch(r"m3 +Voter +Unreachable +\d+ entr(y|ies) +127.32.0.3:4000", rows[2])
    assert shell.skep("cluster status --format json") == 0
    first = json.loads(shell.out)["managers"][0]
    assert (first["fsync_p99_ms"], first["log_entries"]) == (4.0, 100)


@pytest.mark.parametrize(
    ("managers", "expected"),
    [
        ((LEADER,), "1 of 1 voting managers are reachable: no further failures can be tolerated"),
        ((LEADER, manager(2), manager(3)), "3 of 3 voting managers are reachable: 1 more can fail"),
        ((LEADER, manager(2, ManagerRole.LEARNER)), "1 of 1 voting managers"),
        (
            (manager(1), unreachable(manager(2)), unreachable(manager(3))),
            "no leader: 1 of 3 voting managers are reachable, but quorum requires 2",
        ),
    ],
)
def test_fault_tolerance_summary(managers: tuple[ManagerView, ...], expected: str) -> None:
    leader = next((view.node_id for view in managers if view.role is ManagerRole.LEADER), None)
    response = ListManagersResponse(managers=managers, leader_id=leader, term=7)
    assert expected in summary(response)


def test_dead_manager_is_unreachable_while_its_node_is_ready(shell: Shell) -> None:
    """An agent on the same machine may keep running."""
    shell.cluster.kill_node("m2", wait=False)
    assert shell.skep("node ls --format", "{{.Name}} {{.Status}} {{.ManagerStatus}}") == 0
    assert shell.out.splitlines()[:3] == [
        "m1 Ready Leader",
        "m2 Ready Unreachable",
        "m3 Ready Reachable",
    ]
    assert [row["reachable"] for row in shell.rows("node ls")][1:4] == [False, True, None]
    assert shell.skep("node inspect --pretty m1 m2") == 0
    roles = [line.split(maxsplit=1)[1] for line in shell.out.splitlines() if "Role" in line]
    assert roles == ["manager, leader", "manager, unreachable"]


def test_shared_storage_is_a_cluster_setting_with_a_status(shell: Shell) -> None:
    assert shell.skep("cluster status") == 0
    assert "shared volumes" not in shell.out
    shell.cluster.put(storage_node("s1"))
    assert shell.skep("cluster update --storage --storage-node s1") == 0, shell.err
    assert shell.skep("cluster status") == 0
    assert "shared volumes are stored on s1" in shell.out


@pytest.mark.slow
def test_transfer_leader(shell: Shell) -> None:
    assert shell.skep("cluster transfer-leader m3") == 0
    assert shell.out == "m3\n"
    shell.cluster.kill_node("m2")
    assert shell.skep("cluster transfer-leader m2") == 5
    assert "m2: the manager is unreachable" in shell.err
    assert shell.skep("cluster transfer-leader m9") == 1
    assert "manager 'm9' not found; available managers: m1, m2, m3" in shell.err


def test_manager_add_on_a_real_cluster_suggests_promote_or_join(shell: Shell) -> None:
    assert shell.skep("node add --role manager --name m4") == 2
    assert "skep node promote" in shell.err
    assert "skep join-token manager" in shell.err
    assert shell.skep("cluster status -q") == 0
    assert len(shell.out.split()) == 3


@pytest.mark.slow
def test_rejected_manager_removal_gives_the_reason(shell: Shell) -> None:
    shell.cluster.kill_node("m2")
    assert shell.skep("node demote m3") == 5
    assert "unreachable: m2" in shell.err
    assert shell.skep("node demote m2") == 0
    assert shell.out == "m2\n"
    assert "2 managers tolerate no more failures than 1" in shell.err


def test_removed_manager_is_excluded_even_if_it_still_lists_itself(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The removed manager serves the next call before it exits."""
    shell.cluster.transport.respond("SetNodeRole", shell.cluster.node("m3"))
    monkeypatch.delenv("SKEP_ADDRESS")
    addresses = ",".join(f"127.32.0.{number}:4000" for number in (1, 2, 3))
    assert shell.skep(f"context create lab --managers-address {addresses}") == 0
    assert shell.skep("node demote m3 --context lab") == 0, shell.err
    assert "2 managers tolerate no more failures than 1" in shell.err
    (lab,) = (row for row in shell.rows("context ls") if row["name"] == "lab")
    assert lab["managers"] == ["127.32.0.1:4000", "127.32.0.2:4000"]


@pytest.mark.slow
def test_current_context_is_updated_when_a_manager_is_removed(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("SKEP_ADDRESS")
    for name, addresses in (
        ("lab", "127.32.0.1:4000,127.32.0.2:4000"),
        ("tunnel", "127.0.0.1:9000"),
    ):
        assert shell.skep(f"context create {name} --managers-address {addresses}") == 0
    for name in ("lab", "tunnel"):
        assert shell.skep(f"node demote m2 --context {name}") == (0 if name == "lab" else 1)
    managers = {row["name"]: row["managers"] for row in shell.rows("context ls")}
    assert managers["lab"] == ["127.32.0.1:4000", "127.32.0.3:4000"]
    assert managers["tunnel"] == ["127.0.0.1:9000"]
    assert shell.skep("node demote m3 --context lab") == 0
    managers = {row["name"]: row["managers"] for row in shell.rows("context ls")}
    assert managers["lab"] == ["127.32.0.1:4000"]


# ------------------------------------------------------------------------- local cluster


def test_new_local_manager_gets_the_first_free_name_and_address() -> None:
    ids = RandomIds(random.Random("ids"))
    initial = core.plan_cluster("demo", core.ClusterOptions(3, 1), 64, ids)
    larger = core.with_manager(initial, None, ids)
    new = larger.nodes[-1]
    assert (new.name, larger.host(new), new.joins) == ("m4", "127.64.0.5", True)
    replacement = core.with_manager(core.without_node(larger, larger.nodes[1]), None, ids).nodes[-1]
    assert (replacement.name, replacement.number) == ("m2", 2)
    process = core.select_processes(larger, ("m4",))[0]
    config = core.config_of(larger, process, "/n/m4")
    assert (config["joins"], config["peers"]) == (True, {})
    initial_config = core.config_of(larger, core.select_processes(larger, ("m1",))[0], "/n/m1")
    assert [peer["name"] for peer in initial_config["peers"].values()] == ["m2", "m3"]
    assert "joins" not in initial_config


@pytest.mark.parametrize(
    ("name", "message"), [("w1", "node 'w1' already exists"), ("../x", "invalid manager name")]
)
def test_invalid_local_manager_names(name: str, message: str) -> None:
    ids = RandomIds(random.Random("ids"))
    with pytest.raises(Rejected, match=message):
        core.with_manager(core.plan_cluster("demo", core.ClusterOptions(1, 1), 64, ids), name, ids)
