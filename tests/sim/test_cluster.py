"""Whole-cluster simulations under all fault types, and ablations of the cluster's safeguards.

Seeds are fixed, so results depend only on the code. The seeds suite runs many new seeds.
A failure prints the command to replay it.
"""

from __future__ import annotations

import asyncio
import logging
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from skep.domain.rows.operations import OperationKind
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.service import (
    DisruptionBudget,
    FailureAction,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdateOrder,
    UpdatePolicy,
)
from tests.sim.ablations import cluster as ablations
from tests.sim.ablations.cluster import ABLATIONS
from tests.sim.cluster.cluster import SimCluster, errors_are_problems, run_operator
from tests.sim.cluster.operator_services import Bad, with_release
from tests.sim.environment.world import World, simulate
from tests.sim.long import scenario
from tests.sim.operations import table
from tests.sim.operations.starters import list_kinds
from tests.sim.scenarios import budgets, groups
from tests.sim.scenarios.updates import start_cluster, wait_for_services

ROOT = Path(__file__).parent.parent.parent
Job = tuple[str, Any]


@pytest.fixture(autouse=True)
def _quiet(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)


def _run(job: Job) -> int | str | None:
    """Return the first failing seed of an ablation, the failed cells, or a simulation's hash."""
    name, argument = job
    if name == "ablation":
        return ablations.find_failing_seed(argument)
    if name == "operation":
        return table.run_covering_cells(OperationKind(argument))
    if name == "budget variant":
        return simulate(argument, budgets.SCRIPTED[argument], 0).digest
    if name == "group script":
        return simulate(argument, groups.SCRIPTED[argument], 0).digest
    return simulate(name, scenario(name), argument).digest


def _name(job: Job) -> str:
    return str(job[1])


def _jobs_for(name: str, *seeds: int) -> list[Job]:
    return [(name, seed) for seed in seeds]


# The cheapest early seeds that together cover all fault types, with and without storage.
@pytest.mark.parametrize("job", _jobs_for("cluster", 0, 1, 2, 5, 7), ids=_name)
def test_cluster_converges_after_storm(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("cluster", 820549351), ids=_name)
def test_stack_rollback_removes_new_services(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("datagrams", 1), ids=_name)
def test_cluster_converges_with_lost_heartbeats(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("lossy-storm", 0), ids=_name)
def test_cluster_converges_after_lossy_paths(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("hooks", 2), ids=_name)
def test_hooks_run_once_and_in_order(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job",
    [*_jobs_for("unavailable-engine", 0, 1), ("forgetful-engine", 0), ("stray-writers", 0)],
    ids=str,
)
def test_tasks_end_exactly_when_their_processes_do(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job",
    [
        *((name, 0) for name in ("scarce-cards", "stuck-holders", "forgotten-holders")),
        *(("orphaned-holder", 0), ("device-storm", 0)),
    ],
    ids=str,
)
def test_a_reserved_device_has_one_user(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("autoscaling", 0), ids=_name)
def test_replica_counts_follow_the_load(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("canaries", 0), ids=_name)
def test_canaries_keep_their_stable_tasks(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("undecided", 0), ids=_name)
def test_rollbacks_release_nothing_new_and_keep_later_changes(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("listening", 0), ids=_name)
def test_tasks_without_a_check_are_ready_when_they_listen(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("sidecars", 0), ids=_name)
def test_traffic_follows_the_servers_of_a_shared_network(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("readiness", 0), ids=_name)
def test_readiness_gates_traffic_and_never_stops_a_task(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", [*_jobs_for("calm", 2), ("drains", 0)], ids=str)
def test_no_violations_without_faults(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job",
    [*_jobs_for("data", 0, 3), *_jobs_for("calm-data", 200), *_jobs_for("tampered-data", 1, 2)],
    ids=str,
)
def test_random_stacks_keep_single_writer_and_data(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job",
    [("mass-partition", 0), ("mass-failure", 0), *_jobs_for("mass-loss-in-rollout", 0, 1)],
    ids=str,
)
def test_replacements_are_paced_after_mass_loss(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("image-checks", 0), ids=_name)
def test_image_checks_stay_within_their_limits(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("failover", 0, 1, 2, 3), ids=_name)
def test_node_losses_match_the_failover_estimate(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("image-copies", 0), ids=_name)
def test_images_outlast_their_registry(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("moved-tags", 0), ids=_name)
def test_data_keeps_its_image_when_a_tag_moves(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("returns", 1), ids=_name)
def test_returning_machines_keep_their_tasks(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("copies", 2), ids=_name)
def test_replacing_storage_nodes_loses_no_acknowledged_write(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job", [*_jobs_for("lost-changes", 1), *_jobs_for("lost-answers", 1)], ids=str
)
def test_lost_messages_take_effect_exactly_once(job: Job) -> None:
    _run(job)


STEPS = (
    "asymmetric-partitions",
    "node-readiness",
    "attachments",
    "own-names",
    "clocks-set-back",
    "common-files",
    "crowds",
    "cut-off",
    "damaged-records",
    "disk-pressure",
    "retained-logs",
    "drained-jobs",
    "duplicate-accepted",
    "duplicates",
    "falling-asleep",
    "files",
    "hanging",
    "history",
    "interrupted-backups",
    "shrinking-backups",
    "displaced-backups",
    "audiences",
    "taken-name",
    "callers",
    "judged-canaries",
    "canary-evidence",
    "last-moment",
    "unrecorded-copy",
    "stale-data-root",
    "replaced-before-jobs",
    "lost-machine",
    "lossy-paths",
    "poor-relays",
    "short-power-cuts",
    "migrated-data",
    "misspelt",
    "new-address",
    "one-is-full",
    "system-memory",
    "one-refuses",
    "open-order",
    "lost-volumes",
    "secret-variables",
    "removed-volumes",
    "original-returns",
    "outages",
    "previews",
    "project-mounts",
    "shipped-files",
    "shipped-moves",
    "teardown",
    "rare-tests",
    "repaired-jobs",
    "restart-loop",
    "restores",
    "reverted",
    "reverted-with-agent",
    "reverted-worker",
    "forgotten-move",
    "restored-before-move",
    "false-claim",
    "false-report",
    "retention",
    "survivors",
    "no-retain-restore",
    "stranded-restore",
    "empty-recovery",
    "restore-after-removal",
    "handovers",
    "stable-addresses",
    "overlapping-monitors",
    "clock-jumps",
    "replaced-canary",
    "group-changes",
    "git-after-revert",
    "git-after-removal",
    "notifications",
    "failing-routes",
    "staggered-kills",
    "group-order",
    "eager-checks",
    "unresponsive-routers",
    "failing-relays",
    "brief-engine-outages",
    "lasting-engine-outages",
    "slow-engine-restart",
    "exits-without-engine",
    "renumbering",
    "preflight",
    "standby",
    "one-off-runs",
    "stolen-root",
    "taking-turns",
    "recovery",
    "waking",
    "watched-releases",
    "unrecorded-volume",
)


@pytest.mark.parametrize("job", [(name, 0) for name in STEPS], ids=str)
def test_scripted_scenario_passes_with_safeguards(job: Job) -> None:
    """These scenarios are short, and each step would fail without one of the safeguards."""
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("few-jobs-on-time", 1), ids=_name)
def test_jobs_run_on_time(job: Job) -> None:
    """Managers crash and their clocks jump. The longer `jobs-on-time` has over 1,000 runs."""
    _run(job)


@pytest.mark.parametrize(
    "job", [("group-storm", 308), *(("group script", name) for name in groups.SCRIPTED)], ids=str
)
def test_groups_stay_together(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job", [("full-node-group", 0), ("split-group-data", 0), ("distant-group-data", 0)], ids=str
)
def test_groups_keep_their_capacity_and_data(job: Job) -> None:
    _run(job)


_BUDGET_VARIANTS = (
    "isolation",
    "unready survivors",
    "checked group",
    "late result",
    "unsafe rollback",
)


@pytest.mark.parametrize(
    "job",
    [*_jobs_for("budgets", 0, 4, 8), *(("budget variant", name) for name in _BUDGET_VARIANTS)],
    ids=_name,
)
def test_disruption_budget_holds(job: Job) -> None:
    _run(job)


def test_operator_replaces_a_bad_release_that_a_budget_blocks() -> None:
    """One failed slot is too few for a rollback, but exhausts the budget."""
    policy = UpdatePolicy(
        max_failure_ratio=0.5, failure_action=FailureAction.ROLLBACK, order=UpdateOrder.STOP_FIRST
    )
    spec = ServiceSpec(
        name="db",
        task=TaskSpec(run=RunSpec(command=("db",))),
        replicas=3,
        update=policy,
        disruption_budget=DisruptionBudget(max_unavailable=1),
    )

    async def run(world: World) -> None:
        with errors_are_problems(world):
            cluster = SimCluster(world, managers=1)
            client = await start_cluster(cluster)
            await client.services.create(spec)
            await wait_for_services(cluster)
            bad = with_release(spec, "2", Bad.START)
            await client.services.update("db", bad)
            await asyncio.sleep(60)
            service = (await client.services.get("db")).service
            assert service.update is not None
            assert service.update.state is UpdateState.UPDATING
            assert len(service.update.failed_slots) == 1
            assert "--ignore-budget" in service.budget_wait
            operator = await run_operator(cluster, world.now(), "user")
            operator.wanted["db"] = bad
            await wait_for_services(cluster)

    simulate("blocked-release", run, 0)


@pytest.mark.parametrize(
    "job", [*_jobs_for("existing-volumes", 0), *_jobs_for("unknown-copy", 0)], ids=_name
)
def test_existing_volumes_are_adopted_or_left(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job", [*_jobs_for("member-data", 0), *_jobs_for("failed-members", 0)], ids=_name
)
def test_members_keep_their_data(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize(
    "job",
    [*_jobs_for("late-disk", 0, 1), *_jobs_for("late-reader", 0), *_jobs_for("moved-data-root", 0)],
    ids=_name,
)
def test_data_survives_changes_to_a_disk(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("claims", 0, 1, 8), ids=_name)
def test_random_claims_neither_conflict_nor_deadlock(job: Job) -> None:
    _run(job)


# The table forks. The other thread belongs to pytest-xdist, which the children never use.
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
@pytest.mark.parametrize("job", [("operation", kind.value) for kind in list_kinds()], ids=_name)
def test_actions_during_an_operation_wait_fail_or_work(job: Job) -> None:
    failures = _run(job)
    assert not failures, f"{failures}\nreplay: python -m {table.__name__} CELL"


@pytest.mark.parametrize("job", _jobs_for("operation-storm", 1), ids=_name)
def test_random_operations_end_truthfully(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("moves", 0), ids=_name)
def test_a_move_survives_the_leader(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("boot-order", 0), ids=_name)
def test_tasks_start_in_dependency_order_after_a_power_cut(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("spreading", 0), ids=_name)
def test_one_replica_moves_back_after_a_failover(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("rebalance", 0), ids=_name)
def test_rebalancing_keeps_all_replicas_running(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", [("affinity", 1), ("affinity-storm", 0)], ids=str)
def test_no_task_is_placed_against_its_affinity(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("traffic-storm", 7), ids=_name)
def test_canaries_scaling_and_rebalancing_together(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("mixed", 1008), ids=_name)
def test_features_work_together(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("reboots", 0), ids=_name)
def test_a_rolling_reboot_survives_the_leader(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("vxlan-filter", *range(10)), ids=_name)
def test_vxlan_filter_rejects_only_outsiders(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("host-drift", *range(5), 12), ids=_name)
def test_host_drift_is_repaired_or_reported(job: Job) -> None:
    """Seed 12 deletes the filter while a challenge is due and nftables rejects all writes."""
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("everywhere", 3), ids=_name)
def test_global_service_follows_node_changes(job: Job) -> None:
    _run(job)


@pytest.mark.parametrize("job", _jobs_for("memberships", 1), ids=_name)
def test_removed_nodes_are_rejected_and_others_renew(job: Job) -> None:
    _run(job)


# Each ablation repeats its scenario, and all of them do not fit into the time limit of CI. One for
# each scenario but the slowest shows that the scenario can fail. The ablations suite runs the rest.
_SLOW_SCENARIOS = (
    "affinity",
    "asymmetric-partitions",
    "auto-updates",
    "calm",
    "git",
    "handovers",
    "hostile",
    "leaks",
    "listening",
    "lossy-paths",
    "mass-failure",
    "repaired-jobs",
    "sidecars",
    "taking-turns",
    "watched-releases",
)
_ABLATIONS = {
    item.scenario: name for name, item in ABLATIONS.items() if item.scenario not in _SLOW_SCENARIOS
}.values()


def test_every_ablation_finds_the_code_that_it_disables() -> None:
    for ablation in ABLATIONS.values():
        with pytest.MonkeyPatch.context() as patch:
            ablation.remove(patch)


@pytest.mark.parametrize("job", [("ablation", name) for name in _ABLATIONS], ids=_name)
def test_scenario_fails_without_a_safeguard(job: Job) -> None:
    seed = _run(job)
    assert seed is not None, f"no seed fails without this safeguard: {job[1]}"


@pytest.mark.parametrize("job", _jobs_for("calm", 2), ids=_name)
def test_run_is_deterministic_across_hash_seeds(job: Job) -> None:
    """The result must also be the same in a process that has run other simulations."""
    name, seed = job
    output = subprocess.run(
        [sys.executable, "-m", "tests.sim.long", "--scenario", name, "--seed", str(seed)],
        env={**os.environ, "PYTHONHASHSEED": "2"},
        cwd=ROOT,
        capture_output=True,
        text=True,
        check=True,
        timeout=900.0,
    ).stdout
    assert str(_run(job)) in output
