"""The production checklist, as `skep cluster status` reports it and the documentation lists it."""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from skep.client.calls import ATTEMPT_LIMIT_S
from skep.domain.base import replace
from skep.domain.messages.backups import BackupResult
from skep.domain.messages.checklist import (
    ChecklistResult,
    ChecklistTopic,
    ClusterStatus,
    GetClusterStatusRequest,
)
from skep.domain.messages.managers import ListManagersRequest, ListManagersResponse
from skep.domain.rows.backups import (
    CLUSTER_SERIES,
    Backup,
    BackupKind,
    BackupSeries,
    BackupSettings,
    RepositoryLocation,
)
from skep.domain.rows.nodes import ENCRYPTION_ATTRIBUTE, Node, NodeState
from skep.domain.rows.notifications import HEARTBEAT, NotificationChannel
from skep.domain.rows.objects import Cluster, Volume
from skep.domain.rows.users import User
from skep.domain.spec.backups import BackupPolicy
from skep.errors import CallError, Code
from skep.manager.api.control.core import checklist
from skep.manager.api.control.core.checklist import DAY_NS
from skep.manager.cluster.certificates.core import expiry
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.backups.core.catalog import get_series
from skep.manager.operations.backups.core.runs import record_backup
from skep.manager.operations.backups.core.settings import get_settings
from skep.manager.operations.restores import jobs
from tests.support.inprocess import Run
from tests.support.inprocess.checklist import check, describe_node, read_items
from tests.support.inprocess.shell import Shell
from tests.support.restores import NODE_ATTRIBUTES, add_backup

PAGE = Path(__file__).parents[3] / "docs/guides/running-in-production.md"
POLICY = BackupPolicy(schedule="0 3 1 1 *", timezone="UTC", destination="s3")
DATABASE = """\
services:
  db: {image: db, x-engine: docker, command: serve, volumes: ["data:/data"]}
  cache: {image: db, x-engine: docker, volumes: ["scratch:/data"], x-backup: false}
volumes: {data: , scratch: }
"""


def deploy(shell: Shell, text: str) -> None:
    shell.cluster.agents.script(None, Run())
    assert shell.skep(f"stack deploy shop -c {shell.file(text)}") == 0, shell.err


def test_page_has_the_same_items_commands_and_limits() -> None:
    page = " ".join(PAGE.read_text().split())
    headings = re.findall(r"^## (.+)", PAGE.read_text().lower(), re.MULTILINE)
    assert headings == [*(topic.value for topic in ChecklistTopic), "not checked"]
    source = "".join(Path(str(module.__file__)).read_text() for module in (checklist, expiry))
    # The part of each command before its first variable.
    commands = set(re.findall(r'"((?:skep|systemctl|journalctl) [^"{]+)', source))
    assert len(commands) > 15
    assert [command for command in commands if f"`{command}" not in page] == []
    assert f"last {checklist.MAX_BACKUP_AGE_DAYS} days" in page
    assert f"every {checklist.MAX_VERIFICATION_AGE_DAYS} days" in page
    assert f"over {checklist.MAX_DOWNTIME_S} seconds" in page
    assert f"within {expiry.EXPIRY_WARNING_NS // DAY_NS} days" in page


def test_local_cluster_gets_one_line_unless_a_disk_is_full(shell: Shell) -> None:
    assert (shell.skep("cluster status"), shell.err) == (0, "")
    assert shell.out.splitlines()[-1].startswith(
        "production checklist: 8 of 11 checks passed (local"
    )
    describe_node(shell, "w1", disk_warning="/data is 95% full")
    assert shell.skep("cluster status") == 0
    assert "failed    node w1: /data is 95% full" in shell.out.splitlines()[-2]


def test_other_clusters_get_every_item_with_its_command(shell: Shell) -> None:
    shell.cluster.transport.edit(
        "GetClusterStatus", ClusterStatus, partial(replace, is_local=False)
    )
    assert (shell.skep("cluster status"), shell.err) == (0, "")
    assert (
        "production checklist: 8 of 11 checks passed\n"
        "  managers        failed    with 1 voting manager, one failure stops all changes\n"
        "                            run: skep join-token manager\n"
        "  nodes           passed    3 nodes accept tasks\n"
    ) in shell.out
    assert list(read_items(shell)) == [topic.value for topic in ChecklistTopic]


@pytest.mark.slow
def test_managers_must_be_reachable(shell: Shell) -> None:
    shell.cluster.start(managers=3)
    assert check(shell, "managers") == "passed: 3 voting managers are reachable ()"
    shell.cluster.kill_node("m3")
    assert check(shell, "managers").startswith("failed: unreachable: m3; ")
    assert check(shell, "disk").startswith("unknown: no current report from m3 ")
    shell.cluster.kill_node("m2", wait=False)
    shell.cluster.advance(60)
    results = {topic: item["result"] for topic, item in read_items(shell).items()}
    assert results == dict.fromkeys(results, "unknown") | {"managers": "failed"}
    assert "demote" not in check(shell, "managers")


@pytest.mark.slow
def test_command_for_one_machine_names_it(shell: Shell) -> None:
    shell.cluster.start(managers=3)
    shell.cluster.kill_node("m3")
    shell.cluster.transport.edit(
        "GetClusterStatus", ClusterStatus, partial(replace, is_local=False)
    )
    assert shell.skep("cluster status") == 0, shell.err
    assert " run on m3: systemctl restart skep-manager\n" in shell.out


@pytest.mark.slow
@pytest.mark.parametrize("runs_tasks", [False, True])
def test_remedy_removes_a_manager_that_is_gone(shell: Shell, runs_tasks: bool) -> None:
    shell.cluster.start(managers=3)
    shell.cluster.kill_node("m3")
    shell.cluster.put(shell.cluster.node("m3"), runs_tasks=runs_tasks, state=NodeState.DOWN)
    [remedy] = re.findall(r"'(.+)'", read_items(shell)["managers"]["message"])
    for command in remedy.split(" && "):
        assert shell.skep(command.removeprefix("skep ")) == 0, shell.err
    assert "m3" not in {node.name for node in shell.cluster.all(Node)}
    assert check(shell, "managers").endswith("(skep join-token manager)")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["GetClusterStatus", "ListManagers"])
def test_follower_responds_promptly_if_the_other_managers_hang(shell: Shell, method: str) -> None:
    cluster = shell.cluster
    cluster.start(managers=3)
    cluster.run(cluster.leader.raft.transfer_leadership(2, deadline_s=5))
    cluster.advance(5)
    cluster.hang_node("m2")
    cluster.hang_node("m3")
    started_at = cluster.now()
    if method == "ListManagers":
        raft = cluster.call(method, ListManagersRequest(), ListManagersResponse)
    else:
        raft = cluster.call(method, GetClusterStatusRequest(), ClusterStatus).raft
    assert [row.name for row in raft.managers if row.is_reachable] == ["m1"]
    # The client may have spent one attempt on each of the other managers.
    assert cluster.now() - started_at < 10 - 2 * ATTEMPT_LIMIT_S


@pytest.mark.slow
def test_leader_that_has_just_lost_its_quorum_passes_nothing(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.start(managers=3)
    raft = cluster.call("GetClusterStatus", GetClusterStatusRequest(), ClusterStatus).raft

    def list_passed(raft: ListManagersResponse) -> list[ChecklistTopic]:
        evidence = checklist.Evidence(cluster.tables, raft, cluster.wall_ns(), True, True)
        items = checklist.evaluate_checklist(checklist.add_failover(evidence))
        return [item.topic for item in items if item.result is ChecklistResult.PASSED]

    assert ChecklistTopic.NODES in list_passed(raft)
    leader, *peers = raft.managers
    silent = (replace(peer, is_reachable=False, metrics=None) for peer in peers)
    assert list_passed(replace(raft, managers=(leader, *silent))) == []
    # The other managers have moved on to a later term.
    assert list_passed(replace(raft, term=raft.term - 1)) == []


def test_full_disk_of_a_manager_is_reported(shell: Shell) -> None:
    shell.cluster.start()
    shell.cluster.leader.raft.stats.disk_problem = "the disk of manager m1 is nearly full"
    assert check(shell, "disk").startswith("failed: the disk of manager m1 is nearly full")


def test_nodes_must_be_up_and_active(shell: Shell) -> None:
    assert shell.skep("node update --availability pause w1") == 0, shell.err
    assert check(shell, "nodes") == "passed: 2 nodes accept tasks ()"
    shell.cluster.kill_node("w2")
    assert re.fullmatch(r"failed: with 1 available node.*\(skep node ls\)", check(shell, "nodes"))
    assert check(shell, "disk") == "unknown: no current report from w2 (skep node ls)"


@pytest.mark.slow
@pytest.mark.parametrize("role", ["viewer", "deployer"])
def test_other_roles_get_no_results_for_admins(shell: Shell, role: str) -> None:
    shell.cluster.start(managers=3)
    assert shell.skep(f"user create anna --role {role} --file {shell.directory}/anna") == 0
    shell.cluster.act_as("anna")
    # A follower forwards the call with the caller's identity.
    for leader in ("m1", "m2"):
        items = read_items(shell)
        visible = [items.pop(topic)["result"] for topic in ("managers", "nodes", "disk")]
        assert visible == ["passed"] * 3, leader
        assert {(item["result"], item["message"]) for item in items.values()} == {
            ("unknown", "only admins can check this")
        }
        if leader == "m1":
            shell.cluster.run(shell.cluster.leader.raft.transfer_leadership(2, deadline_s=5))
            shell.cluster.advance(5)


def test_notifications_need_a_successful_delivery(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.start()
    cluster.freeze()
    cluster.put(NotificationChannel(id="ping", kind=HEARTBEAT, delivered_at_ns=1))
    assert re.fullmatch(r"failed: .*\(skep notify add URL\)", check(shell, "notifications"))
    channel = cluster.put(NotificationChannel(id="ops", kind="webhook"))
    assert re.fullmatch(r"unknown: .*\(skep notify test ops\)", check(shell, "notifications"))
    channel = cluster.put(channel, delivered_at_ns=1)
    assert check(shell, "notifications").startswith("passed")
    cluster.put(channel, error="connection refused")
    assert re.fullmatch(r"failed: .*\(skep notify test ops\)", check(shell, "notifications"))


@pytest.mark.slow
def test_networks_in_use_must_be_encrypted_unless_there_is_a_mesh(shell: Shell) -> None:
    assert shell.skep("network create unused") == 0
    assert check(shell, "encryption").startswith("passed")
    deploy(shell, "services: {web: {command: web, networks: [back]}}\nnetworks: {back: }")
    assert check(shell, "encryption").startswith(
        "failed: tasks use unencrypted networks: shop_back"
    )
    shell.cluster.freeze()
    network = shell.cluster.network("shop_back")
    encrypted = shell.cluster.put(network, spec=replace(network.spec, is_encrypted=True))
    assert check(shell, "encryption").startswith("passed: tasks use no unencrypted network")
    shell.cluster.put(encrypted, spec=network.spec)
    shell.cluster.put(shell.cluster.all(Cluster)[0], mesh_mtu=1380)
    assert check(shell, "encryption").startswith("passed: the mesh")


@pytest.mark.slow
def test_remedy_encrypts_the_network_of_a_stack(shell: Shell) -> None:
    shell.cluster.start()
    for name in ("w1", "w2", "w3"):
        attributes = dict(shell.cluster.node(name).description.attributes)
        attributes[ENCRYPTION_ATTRIBUTE] = "wireguard"
        describe_node(shell, name, attributes=tuple(sorted(attributes.items())))
    text = "services: {web: {command: web, networks: [back]}}\nnetworks: {back: {%s}}"
    deploy(shell, text % "")
    item = read_items(shell)["encryption"]
    advice = item["message"].partition("; ")[2]
    name, option = re.findall(r"'(\w+: [^']+)'", advice)
    assert item["command"] == "skep up"

    assert shell.skep(f"stack deploy shop -c {shell.file(text % option)}") != 0
    assert f"networks cannot be modified; {advice}" in shell.err
    assert shell.skep(f"stack deploy shop -c {shell.file(text % 'internal: true')}") != 0
    assert "to replace shop_back, set a new 'name' on it" in shell.err

    deploy(shell, text % f"{name}, {option}")
    assert shell.cluster.network("shop_back_encrypted").spec.is_encrypted
    assert check(shell, "encryption").startswith("passed: tasks use no unencrypted network")


@pytest.mark.slow
def test_network_outside_a_stack_is_replaced_with_a_command(shell: Shell) -> None:
    assert shell.skep("network create back") == 0
    deploy(
        shell,
        "services: {web: {command: web, networks: [back]}}\nnetworks: {back: {external: true}}",
    )
    assert check(shell, "encryption").endswith(
        "move the services of back to a new network (skep network create --opt encrypted NAME)"
    )


def test_https_hosts_need_a_router_and_a_certificate(shell: Shell) -> None:
    deploy(shell, "services: {web: {command: web, x-http: {host: shop.example.org, tls: auto}}}")
    assert check(shell, "https").startswith("failed: host names are not served")
    options = "-d --program /opt/traefik --certificates https://127.0.0.1:1/dir"
    assert shell.skep(f"ingress enable {options}") == 0, shell.err
    assert check(shell, "https") == "failed: no certificate for shop.example.org (skep ingress ls)"


@pytest.mark.slow
def test_expiring_certificate_fails(shell: Shell) -> None:
    assert shell.skep(f"user create anna --role viewer --file {shell.directory}/anna") == 0
    assert check(shell, "credentials").startswith("passed")
    anna = next(user for user in shell.cluster.all(User) if user.id == "anna")
    shell.cluster.put(anna, expires_at_ns=shell.cluster.wall_ns() + 60 * 10**9)
    shell.cluster.advance(55)
    expected = r"failed: the certificate of user anna %s at .* \(skep user rotate anna\)"
    assert re.fullmatch(expected % "expires", check(shell, "credentials"))
    shell.cluster.advance(10)
    assert re.fullmatch(expected % "expired", check(shell, "credentials"))


@pytest.fixture
def run_job(shell: Shell) -> Iterator[mock.AsyncMock]:
    """Deploy a database with a fresh backup, and return the stub for its nodes' restore jobs."""
    cluster = shell.cluster
    for name in ("w1", "w2", "w3"):
        attributes = (*cluster.node(name).description.attributes, *NODE_ATTRIBUTES)
        describe_node(shell, name, attributes=tuple(sorted(attributes)))
    deploy(shell, DATABASE)
    assert check(shell, "backups").startswith("failed: no policy")
    cluster.write(partial(add_backup, name="shop_data", backup_id="b1"))

    def set_policy(tx: Transaction) -> None:
        # With an existing series, the cluster's first backup is not due immediately.
        tx.create(BackupSeries(id=CLUSTER_SERIES, policy=POLICY))
        tx.update(replace(get_settings(tx), policy=POLICY, is_key_saved=True))

    cluster.write(set_policy)
    cluster.settle()
    assert check(shell, "backups") == "failed: no backup yet of the cluster (skep backup run)"
    cluster.put(replace(cluster.all(Backup)[0], id="b2", series_id=CLUSTER_SERIES, version=0))
    with mock.patch.object(jobs, "run_job", mock.AsyncMock(return_value=BackupResult())) as stub:
        yield stub


def test_backups_need_a_restore_test_and_the_latest_one_counts(
    shell: Shell, run_job: mock.AsyncMock
) -> None:
    untested = read_items(shell)["backups"]
    assert untested["message"] == "no successful restore test in 90 days: shop_data"
    command = shlex.join(shlex.split(untested["command"])[1:])
    assert shell.skep(command) == 0, shell.err
    assert check(shell, "backups") == "passed: the cluster and 1 volume have verified backups ()"
    run_job.side_effect = [CallError(Code.FAILED_PRECONDITION, "the disk failed"), BackupResult()]
    assert shell.skep(command) != 0
    assert read_items(shell)["backups"] == untested


@pytest.mark.usefixtures("run_job")
def test_remedy_confirms_the_recovery_key(shell: Shell) -> None:
    assert shell.skep("backup verify shop_data") == 0, shell.err
    settings = shell.cluster.put(shell.cluster.all(BackupSettings)[0], is_key_saved=False)
    assert (shell.skep("backup key"), shell.out.strip()) == (0, settings.recovery_key)
    assert shell.skep("backup key --confirm --stale") == 2
    assert check(shell, "backups").endswith("(skep backup key --confirm)")
    assert shell.skep("backup key --confirm") == 0, shell.err
    assert settings.recovery_key not in shell.out
    assert check(shell, "backups").startswith("passed")


def test_missing_recovery_key_cannot_be_confirmed(shell: Shell) -> None:
    assert shell.skep("backup key --confirm") == 5
    assert "no recovery key yet" in shell.err


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_each_backup_problem_fails_the_check(shell: Shell) -> None:
    cluster = shell.cluster
    assert shell.skep("backup verify shop_data") == 0, shell.err
    cluster.freeze()
    series = next(row for row in cluster.all(BackupSeries) if row.volume)
    backup = next(row for row in cluster.all(Backup) if row.series_id == series.id)
    database = next(row for row in cluster.all(Backup) if row.series_id == CLUSTER_SERIES)
    settings, service = cluster.all(BackupSettings)[0], cluster.service("shop_cache")
    nodes = replace(backup.repository, destination="nodes")
    cases: list[tuple[Any, dict[str, Any], str]] = [
        (settings, {"is_paused": True}, "paused"),
        (settings, {"is_key_saved": False}, "recovery key"),
        (series, {"error": "the dump failed"}, "have a problem"),
        (series, {"overdue_at_ns": 1}, "have a problem"),
        (series, {"policy": None}, "no backup yet of shop_data"),
        (series, {"policy": replace(POLICY, destination="nodes")}, "do not survive"),
        (backup, {"repository": nodes}, "do not survive"),
        (series, {"verified_at_ns": cluster.wall_ns() - 91 * DAY_NS}, "no successful restore test"),
        (backup, {"is_corrupt": True}, "no backup yet of shop_data"),
        (backup, {"taken_at_ns": 1}, "no backup yet of shop_data"),  # Of an earlier volume.
        (database, {"taken_at_ns": cluster.wall_ns() - 9 * DAY_NS}, "was last backed up at"),
        (service, {"spec": replace(service.spec, backup=None)}, "no backup yet of shop_scratch"),
    ]
    for row, fields, problem in cases:
        assert check(shell, "backups").startswith("passed")
        changed = cluster.put(row, **fields)
        assert re.match(f"failed: .*{problem}", check(shell, "backups")), fields
        cluster.put(changed, **{name: getattr(row, name) for name in fields})


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_writable_bind_mount_fails_the_backup_check(shell: Shell) -> None:
    assert shell.skep("backup verify shop_data") == 0, shell.err
    options = "-d --name files --engine docker --mount type=bind,source=/srv/files,target=/files"
    assert shell.skep(f"service create {options} nginx") == 0, shell.err
    assert check(shell, "backups").startswith("failed: /srv/files of files is not backed up")


UNTESTED = "failed: no successful restore test in 90 days: shop_data (skep backup verify shop_data)"


def back_up_again(shell: Shell, **fields: Any) -> None:
    """Record the backup `b3` of shop_data."""
    cluster = shell.cluster
    cluster.advance(1)
    first = next(row for row in cluster.all(Backup) if row.id == "b1")
    backup = replace(first, id="b3", version=0, taken_at_ns=cluster.wall_ns(), size_bytes=1)

    def record(tx: Transaction) -> None:
        due_at_ns = get_series(tx, CLUSTER_SERIES).due_at_ns
        record_backup(tx, replace(backup, **fields))
        # The backup of the cluster that would follow needs a real destination.
        tx.update(replace(get_series(tx, CLUSTER_SERIES), due_at_ns=due_at_ns))

    cluster.write(record)
    cluster.advance(1)


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
@pytest.mark.parametrize(
    "change",
    [
        {},
        {"repository": RepositoryLocation(destination="other", path="data")},
        {"kind": BackupKind.MIXED},
    ],
)
def test_restore_test_counts_only_for_similar_backups(shell: Shell, change: dict[str, Any]) -> None:
    assert shell.skep("backup verify shop_data") == 0, shell.err
    back_up_again(shell, **change)
    assert check(shell, "backups").startswith(UNTESTED if change else "passed")


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_restore_test_of_an_older_backup_does_not_count(shell: Shell) -> None:
    back_up_again(shell)
    assert shell.skep("backup verify shop_data --backup b1") == 0, shell.err
    assert check(shell, "backups") == UNTESTED
    assert shell.skep("backup verify shop_data") == 0, shell.err
    assert check(shell, "backups").startswith("passed")


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_recreated_volume_needs_a_new_backup_and_restore_test(shell: Shell) -> None:
    assert shell.skep("backup verify shop_data") == 0, shell.err
    assert shell.skep("stack rm shop") == 0, shell.err
    shell.cluster.advance(30)
    assert shell.skep("volume rm --force shop_data") == 0, shell.err
    deploy(shell, DATABASE)
    shell.cluster.advance(5)
    assert check(shell, "backups").startswith("failed: no backup yet of shop_data")
    back_up_again(shell)
    assert check(shell, "backups") == UNTESTED


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_each_copy_needs_a_restore_test(shell: Shell) -> None:
    assert shell.skep("backup verify shop_data") == 0, shell.err
    options = "-d --name logs --engine docker --mode global --mount source=logs,target=/logs"
    assert shell.skep(f"service create {options} nginx") == 0, shell.err
    cluster = shell.cluster
    cluster.advance(5)
    series = [row for row in cluster.all(BackupSeries) if row.volume == "logs"]
    assert len(series) == 3
    first = next(row for row in cluster.all(Backup) if row.id == "b1")
    for number, row in enumerate(series):
        fields = {"id": f"c{number}", "series_id": row.id, "taken_at_ns": cluster.wall_ns()}
        cluster.put(replace(first, version=0, **fields))
    for _ in series:
        item = read_items(shell)["backups"]
        assert item["message"] == "no successful restore test in 90 days: logs"
        assert shell.skep(item["command"].removeprefix("skep ")) == 0, shell.err
    assert check(shell, "backups").startswith("passed")


@pytest.mark.slow
@pytest.mark.usefixtures("run_job")
def test_unused_volume_needs_a_backup(shell: Shell) -> None:
    assert shell.skep("volume create empty") == 0, shell.err
    assert shell.skep("stack rm shop") == 0, shell.err
    shell.cluster.advance(30)
    assert {row.name for row in shell.cluster.all(Volume)} == {"empty", "shop_data", "shop_scratch"}
    assert check(shell, "backups").startswith("failed: shop_scratch is not backed up: no task uses")
    assert shell.skep("volume rm --force shop_scratch") == 0, shell.err
    assert check(shell, "backups").startswith("passed")


def test_join_tokens_that_never_expire_are_named_and_kept(shell: Shell) -> None:
    assert check(shell, "credentials").startswith("passed")
    for role in ("worker", "manager"):
        assert shell.skep(f"join-token {role} --expires 0 -q") == 0, shell.err
    token = shell.out
    assert "never expire: manager, worker;" in check(shell, "credentials")
    assert (shell.skep("join-token manager -q"), shell.out) == (0, token)
    for _ in range(2):
        assert shell.skep(read_items(shell)["credentials"]["command"].removeprefix("skep ")) == 0
    assert check(shell, "credentials").startswith("passed")


def test_public_addresses_need_a_mesh(shell: Shell) -> None:
    assert check(shell, "encryption").startswith("passed")
    describe_node(shell, "w1", address="203.0.113.7")
    assert check(shell, "encryption").startswith(
        "failed: traffic between tasks uses the public address of w1 without a mesh"
    )


def test_upgraded_cluster_is_asked_about_its_public_listeners(shell: Shell) -> None:
    assert "only on private addresses" in check(shell, "listeners")
    shell.cluster.put(shell.cluster.all(Cluster)[0], public_listeners=None)
    assert check(shell, "listeners").startswith("passed: no manager")
    with mock.patch.object(checklist, "is_public", return_value=True):
        assert check(shell, "listeners").endswith("(skep cluster update --public-listeners=false)")
        assert shell.skep("cluster update --public-listeners") == 0, shell.err
        assert check(shell, "listeners").endswith("of m1, as an admin has requested ()")
        assert shell.skep("cluster update --public-listeners=false") == 0, shell.err
        assert "only on private addresses" in check(shell, "listeners")
