"""Run the simulator with many more seeds than the test suite uses.

python -m tests.sim.long [--minutes N] [--seed0 N] [--scenario NAME]
                                                    default: all scenarios
python -m tests.sim.long --tables                   run every cell of the tables of operations
                                                    and of storage with groups
python -m tests.sim.long --ablations [K/N]          disable each safeguard and print the first
                                                    failing seed, where the fixed tests start
python -m tests.sim.long --scenario NAME --seed N   replay one seed
"""

from __future__ import annotations

import argparse
import gc
import importlib
import logging
import sys
import time
from collections import Counter
from typing import Any

from tests.sim.environment.world import Scenario, SeedFailed, simulate

# Module and function of each scenario. Modules are imported lazily, so a single seed starts
# quickly.
SCENARIOS = {
    "echo": "tests.sim.scenarios.echo:echo_scenario",
    "raft": "tests.sim.database.raft:storm",
    "raft-five": "tests.sim.database.raft_scenarios:storm_of_five",
    "raft-hard": "tests.sim.database.raft_scenarios:hard",
    "raft-halves": "tests.sim.database.raft_scenarios:halves",
    "raft-news": "tests.sim.database.raft_scenarios:old_news",
    "raft-return": "tests.sim.database.raft_scenarios:back_again",
    "raft-blackouts": "tests.sim.database.raft:blackouts",
    "raft-bits": "tests.sim.database.raft:bad_bits",
    "raft-deaf": "tests.sim.database.raft_scenarios:deaf",
    "members": "tests.sim.database.members:storm",
    "joining": "tests.sim.database.member_scenarios:two_new_members",
    "alone": "tests.sim.database.member_scenarios:one_goes_on_alone",
    "lost-disk": "tests.sim.database.member_scenarios:a_voter_without_its_disk",
    "store": "tests.sim.database.store:storm",
    "store-carousel": "tests.sim.database.store_scenarios:carousel",
    "store-molasses": "tests.sim.database.store_scenarios:molasses",
    "store-deposed": "tests.sim.database.store_scenarios:deposed",
    "cluster": "tests.sim.scenarios.storms:storm",
    "mixed": "tests.sim.mixed.scenario:mixed",
    "datagrams": "tests.sim.scenarios.storms:storm_with_datagrams",
    "calm": "tests.sim.scenarios.storms:calm",
    "hooks": "tests.sim.scenarios.storms:storm_with_hooks",
    "drains": "tests.sim.scenarios.storms:drains",
    "attachments": "tests.sim.scenarios.attachments:attachments",
    "own-names": "tests.sim.scenarios.own_names:own_names",
    "stable-addresses": "tests.sim.scenarios.addresses:stable_addresses",
    "handovers": "tests.sim.scenarios.handovers:handovers",
    "address-storm": "tests.sim.scenarios.addresses:address_storm",
    "damaged-records": "tests.sim.scenarios.damaged_records:damaged_records",
    "retained-logs": "tests.sim.scenarios.retained_logs:retained_logs",
    "disk-pressure": "tests.sim.scenarios.disk_pressure:disk_pressure",
    "files": "tests.sim.scenarios.files:files",
    "teardown": "tests.sim.scenarios.teardown:teardown",
    "shipped-files": "tests.sim.scenarios.shipped_files:shipped_files",
    "shipped-moves": "tests.sim.scenarios.shipped_moves:shipped_moves",
    "project-mounts": "tests.sim.scenarios.project_mounts:project_mounts",
    "secret-variables": "tests.sim.scenarios.files:secret_variables",
    "lost-volumes": "tests.sim.scenarios.files:lost_volumes",
    "removed-volumes": "tests.sim.scenarios.files:removed_volumes",
    "data": "tests.sim.scenarios.data:data_storm",
    "tampered-data": "tests.sim.scenarios.data:tampered_data",
    "outside-events": "tests.sim.scenarios.outside:survive_event",
    "late-reader": "tests.sim.scenarios.data:late_reader",
    "calm-data": "tests.sim.scenarios.data:calm_data",
    "common-files": "tests.sim.scenarios.data:common_files",
    "unrecorded-volume": "tests.sim.scenarios.data:unrecorded_volume",
    "replacements": "tests.sim.scenarios.replacements:replace_safely",
    "system-memory": "tests.sim.scenarios.updates:system_memory",
    "full-house": "tests.sim.scenarios.updates:full_house",
    "hanging": "tests.sim.scenarios.updates:hanging",
    "misspelt": "tests.sim.scenarios.updates:misspelt",
    "one-is-full": "tests.sim.scenarios.updates:one_is_full",
    "one-refuses": "tests.sim.scenarios.updates:one_refuses",
    "open-order": "tests.sim.scenarios.updates:open_order",
    "rare-tests": "tests.sim.scenarios.updates:rare_tests",
    "restart-loop": "tests.sim.scenarios.updates:restart_loop",
    "jobs-on-time": "tests.sim.scenarios.jobs:jobs_on_time",
    "few-jobs-on-time": "tests.sim.scenarios.jobs:few_jobs_on_time",
    "drained-jobs": "tests.sim.scenarios.jobs:drained_jobs",
    "repaired-jobs": "tests.sim.scenarios.jobs:repaired_jobs",
    "clocks-set-back": "tests.sim.scenarios.jobs:clocks_set_back",
    "one-off-runs": "tests.sim.scenarios.oneoffs:one_off_runs",
    "previews": "tests.sim.scenarios.previews:previews",
    "group-changes": "tests.sim.scenarios.group_changes:group_changes",
    "clock-jumps": "tests.sim.scenarios.clock_jumps:clock_jumps",
    "overlapping-monitors": "tests.sim.scenarios.overlap:monitor_periods",
    "group-storm": "tests.sim.scenarios.group_storm:group_storm",
    "group-order": "tests.sim.scenarios.group_order:group_order",
    "full-node-group": "tests.sim.scenarios.group_placement:full_node",
    "split-group-data": "tests.sim.scenarios.group_placement:split_data",
    "distant-group-data": "tests.sim.scenarios.group_placement:distant_data",
    "calm-groups": "tests.sim.scenarios.group_storm:calm_groups",
    "stacks": "tests.sim.scenarios.stacks:releases",
    "autoscaling": "tests.sim.scenarios.autoscaling:autoscaling",
    "canaries": "tests.sim.scenarios.canaries:canaries",
    "sidecars": "tests.sim.scenarios.sidecars:sidecars",
    "listening": "tests.sim.scenarios.listening:listening",
    "readiness": "tests.sim.scenarios.readiness:readiness",
    "recovery": "tests.sim.scenarios.recovery:recovery",
    "watched-releases": "tests.sim.scenarios.watched_releases:watched_releases",
    "budgets": "tests.sim.scenarios.budgets:budgets",
    "claims": "tests.sim.scenarios.claims:claims",
    "operation-storm": "tests.sim.scenarios.operation_storm:operation_storm",
    "empty-recovery": "tests.sim.scenarios.operation_storm:empty_recovery",
    "restore-after-removal": "tests.sim.scenarios.operation_storm:restore_after_removal",
    "moves": "tests.sim.scenarios.moves:moves",
    "move-storm": "tests.sim.scenarios.moves:move_storm",
    "reboots": "tests.sim.scenarios.reboots:reboots",
    "affinity": "tests.sim.scenarios.affinity:affinity",
    "affinity-storm": "tests.sim.scenarios.affinity:affinity_storm",
    "boot-order": "tests.sim.scenarios.power_cuts:boot_order",
    "spreading": "tests.sim.scenarios.power_cuts:spreading",
    "rebalance": "tests.sim.scenarios.rebalance:rebalance",
    "traffic-storm": "tests.sim.scenarios.traffic_storm:traffic_storm",
    "unavailable-engine": "tests.sim.scenarios.processes:unavailable_engine",
    "forgetful-engine": "tests.sim.scenarios.processes:forgetful_engine",
    "scarce-cards": "tests.sim.scenarios.devices:scarce_cards",
    "stuck-holders": "tests.sim.scenarios.devices:stuck_holders",
    "forgotten-holders": "tests.sim.scenarios.devices:forgotten_holders",
    "orphaned-holder": "tests.sim.scenarios.devices:orphaned_holder",
    "device-storm": "tests.sim.scenarios.devices:device_storm",
    "stray-writers": "tests.sim.scenarios.processes:stray_writers",
    "last-moment": "tests.sim.scenarios.copy_checks:last_moment",
    "unrecorded-copy": "tests.sim.scenarios.copy_checks:unrecorded_copy",
    "stale-data-root": "tests.sim.scenarios.copy_checks:stale_data_root",
    "replaced-before-jobs": "tests.sim.scenarios.copy_checks:replaced_before_jobs",
    "late-disk": "tests.sim.scenarios.lost_copies:late_disk",
    "moved-data-root": "tests.sim.scenarios.lost_copies:moved_data_root",
    "reverted-worker": "tests.sim.scenarios.older_copies:reverted_worker",
    "forgotten-move": "tests.sim.scenarios.older_copies:forgotten_move",
    "restored-before-move": "tests.sim.scenarios.older_copies:restored_before_move",
    "existing-volumes": "tests.sim.scenarios.existing_volumes:existing_volumes",
    "unknown-copy": "tests.sim.scenarios.existing_volumes:unknown_copy",
    "member-data": "tests.sim.scenarios.member_data:member_data",
    "falling-asleep": "tests.sim.scenarios.sleep:falling_asleep",
    "waking": "tests.sim.scenarios.sleep:waking",
    "restores": "tests.sim.scenarios.restores:restores",
    "retention": "tests.sim.scenarios.retention:retention_period",
    "no-retain-restore": "tests.sim.scenarios.restores:no_retain_restore",
    "stranded-restore": "tests.sim.scenarios.restores:stranded_restore",
    "failed-members": "tests.sim.scenarios.member_data:failed_members",
    "migrated-data": "tests.sim.scenarios.migrated_data:migrated_data",
    "displaced-backups": "tests.sim.scenarios.backups:displaced_backups",
    "shrinking-backups": "tests.sim.scenarios.backups:shrinking_backups",
    "interrupted-backups": "tests.sim.scenarios.backups:interrupted_backups",
    "failing-routes": "tests.sim.scenarios.failing_routes:failing_routes",
    "git": "tests.sim.scenarios.git:following",
    "git-after-revert": "tests.sim.scenarios.git:after_revert",
    "git-after-removal": "tests.sim.scenarios.git:after_removal",
    "notifications": "tests.sim.scenarios.notifications:notifications",
    "unresponsive-routers": "tests.sim.scenarios.kills:unresponsive_routers",
    "eager-checks": "tests.sim.scenarios.agent_time:eager_checks",
    "staggered-kills": "tests.sim.scenarios.kills:staggered_kills",
    "slow-engine-restart": "tests.sim.scenarios.engine_restarts:slow_engine_restart",
    "exits-without-engine": "tests.sim.scenarios.engine_restarts:exits_without_engine",
    "brief-engine-outages": "tests.sim.scenarios.engine_outages:brief_engine_outages",
    "lasting-engine-outages": "tests.sim.scenarios.engine_outages:lasting_engine_outages",
    "renumbering": "tests.sim.scenarios.renumbering:renumbering",
    "failing-relays": "tests.sim.scenarios.relays:failing_relays",
    "preflight": "tests.sim.scenarios.preflight:preflight",
    "host-drift": "tests.sim.scenarios.host_drift:host_drift",
    "vxlan-filter": "tests.sim.scenarios.vxlan_filter:vxlan_filter",
    "taking-turns": "tests.sim.scenarios.turns:taking_turns",
    "cut-off": "tests.sim.scenarios.returning_nodes:cut_off",
    "outages": "tests.sim.scenarios.returning_nodes:outages",
    "returns": "tests.sim.scenarios.returning_nodes:returns",
    "auto-updates": "tests.sim.scenarios.auto_updates:auto_updates",
    "image-checks": "tests.sim.scenarios.image_checks:image_checks",
    "moved-tags": "tests.sim.scenarios.moved_tags:moved_tags",
    "failover": "tests.sim.scenarios.failover:failover",
    "image-copies": "tests.sim.scenarios.image_copies:image_copies",
    "mass-partition": "tests.sim.scenarios.mass_loss:mass_partition",
    "mass-failure": "tests.sim.scenarios.mass_loss:mass_failure",
    "mass-loss-in-rollout": "tests.sim.scenarios.mass_loss:mass_loss_in_rollout",
    "mass-loss-storm": "tests.sim.scenarios.storms:storm_with_mass_loss",
    "lossy-storm": "tests.sim.scenarios.storms:storm_with_lossy_paths",
    "poor-relays": "tests.sim.scenarios.relays:poor_relays",
    "lossy-paths": "tests.sim.scenarios.datapaths:lossy_paths",
    "short-power-cuts": "tests.sim.scenarios.connections:short_power_cuts",
    "lost-machine": "tests.sim.scenarios.connections:lost_machine",
    "node-readiness": "tests.sim.scenarios.datapaths:node_readiness",
    "asymmetric-partitions": "tests.sim.scenarios.datapaths:asymmetric_partitions",
    "lost-changes": "tests.sim.scenarios.lost_changes:lost_changes",
    "lost-answers": "tests.sim.scenarios.lost_changes:lost_answers",
    "copies": "tests.sim.scenarios.copies:copies",
    "reverted": "tests.sim.scenarios.reverts:reverted",
    "reverted-with-agent": "tests.sim.scenarios.reverts:reverted_with_agent",
    "survivors": "tests.sim.scenarios.reverts:survivors",
    "false-claim": "tests.sim.scenarios.reverts:false_claim",
    "false-report": "tests.sim.scenarios.reverts:false_report",
    "duplicates": "tests.sim.scenarios.duplicate_nodes:locked_out",
    "duplicate-accepted": "tests.sim.scenarios.duplicate_nodes:accepted",
    "duplicate-storm": "tests.sim.scenarios.duplicate_nodes:storm",
    "new-address": "tests.sim.scenarios.duplicate_nodes:new_address",
    "original-returns": "tests.sim.scenarios.duplicate_nodes:original_returns",
    "crowds": "tests.sim.scenarios.crowds:crowds",
    "standby": "tests.sim.scenarios.standby:standby",
    "history": "tests.sim.scenarios.history:history",
    "canary-evidence": "tests.sim.scenarios.canary_evidence:canary_evidence",
    "replaced-canary": "tests.sim.scenarios.canaries:replaced_canary",
    "audiences": "tests.sim.scenarios.audiences:audiences",
    "callers": "tests.sim.scenarios.callers:callers",
    "undecided": "tests.sim.scenarios.undecided:undecided",
    "judged-canaries": "tests.sim.scenarios.judged_canaries:judged_canaries",
    "everywhere": "tests.sim.scenarios.global_services:everywhere",
    "hostile": "tests.sim.scenarios.hostile:hostile",
    "taken-name": "tests.sim.scenarios.hostile:taken_name",
    "leaks": "tests.sim.scenarios.leaks:leaks",
    "memberships": "tests.sim.scenarios.certificates:memberships",
    "stolen-root": "tests.sim.scenarios.stolen_root:stolen_root",
}
# Further failures usually have the same cause.
FAILURES_SHOWN = 10


def scenario(name: str) -> Scenario:
    """Import and return the named scenario."""
    module, _, function = SCENARIOS[name].partition(":")
    run: Scenario = getattr(importlib.import_module(module), function)
    return run


def fresh_seed() -> int:
    """Return a different first seed for each run."""
    return time.time_ns() // 1_000 % 1_000_000_000


def print_features(features: Counter[str]) -> None:
    """Print how often each tracked feature was exercised, and which ones never were."""
    if features:
        counts = sorted(features.items())
        print("features: " + ", ".join(f"{name} {count}" for name, count in counts if count))
        print("idle features: " + (", ".join(name for name, n in counts if not n) or "none"))


def run_for(names: list[str], minutes: float, seed0: int) -> int:
    """Run seeds of the named scenarios until time is up, and return the number of failures."""
    started_at = time.monotonic()
    faults, features = Counter[str](), Counter[str]()
    virtual_s = 0.0
    failures: list[str] = []
    seeds = Counter[str]()
    seed = seed0
    while time.monotonic() - started_at < minutes * 60.0:
        for name in names:
            seeds[name] += 1
            try:
                report = simulate(name, scenario(name), seed)
                faults += report.faults
                features.update(report.features)
                virtual_s += report.virtual_s
            except SeedFailed as failure:
                failures.append(f"{name} seed {seed}")
                if len(failures) <= FAILURES_SHOWN:
                    print(f"{failure}\n", flush=True)
            # The next run would freeze this one's garbage, which is about 90 MB for `mixed`.
            gc.collect()
        seed += 1
    elapsed_s = time.monotonic() - started_at
    print(
        f"seeds: {dict(seeds)} in {elapsed_s:.0f} s, {sum(seeds.values()) / elapsed_s * 3600:.0f} "
        "per hour"
    )
    print(f"virtual hours: {virtual_s / 3600:.2f}, {virtual_s / elapsed_s:.0f} times real time")
    print("faults: " + ", ".join(f"{kind} {count}" for kind, count in sorted(faults.items())))
    print_features(features)
    print(f"violations: {len(failures)}")
    for failed in failures:
        name, _, number = failed.partition(" seed ")
        print(f"  python -m tests.sim.long --scenario {name} --seed {number}")
    return len(failures)


def run_ablations(shard: str) -> int:
    """Print the first failing seed of each ablation in shard K/N. Return the number undetected."""
    ablations: dict[str, Any] = {
        **importlib.import_module("tests.sim.ablations.database").DATABASE,
        **importlib.import_module("tests.sim.ablations.cluster").ABLATIONS,
    }
    number, shards = map(int, shard.split("/"))
    ablations = dict([*ablations.items()][number - 1 :: shards])
    missed = 0
    for name, ablation in ablations.items():
        started_at = time.process_time()
        try:
            seed = ablation.find_failing_seed()
        except SeedFailed as failure:
            # Usually, the replacement no longer matches the code that it replaces.
            missed += 1
            reason = "\n".join(str(failure).splitlines()[-2:])
            print(f"without {name}: fails for another reason\n{reason}", flush=True)
            continue
        elapsed_s = time.process_time() - started_at
        missed += seed is None
        print(
            f"without {name}: "
            + ("not detected" if seed is None else f"seed {seed} fails, after {elapsed_s:.0f} s")
        )
        sys.stdout.flush()
    print(f"ablations caught: {len(ablations) - missed} of {len(ablations)}")
    return missed


def main() -> int:
    """Parse the arguments and run."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--minutes", type=float, default=10.0)
    parser.add_argument("--seed0", type=int, default=None)
    parser.add_argument("--seed", type=int, default=None, help="run only this seed")
    parser.add_argument("--scenario", choices=sorted(SCENARIOS), default=None)
    parser.add_argument(
        "--ablations",
        nargs="?",
        const="1/1",
        metavar="K/N",
        help="run only the ablations, or a shard",
    )
    parser.add_argument("--tables", action="store_true", help="run only the tables")
    parser.add_argument("--trace", action="store_true", help="with --seed, print the full trace")
    args = parser.parse_args()
    logging.basicConfig(level=logging.CRITICAL)
    if args.ablations:
        return min(run_ablations(args.ablations), 1)
    if args.tables:
        failures = importlib.import_module("tests.sim.operations.table").run_table()
        failures += importlib.import_module(
            "tests.sim.scenarios.replacement_table"
        ).run_group_table()
        return int(failures > 0)
    names = [args.scenario] if args.scenario else sorted(SCENARIOS)
    if args.seed is None:
        seed0 = fresh_seed() if args.seed0 is None else args.seed0
        return min(run_for(names, args.minutes, seed0), 1)
    for name in names:
        try:
            report = simulate(name, scenario(name), args.seed, is_full_trace=args.trace)
        except SeedFailed as failure:
            print(failure)
            return 1
        if args.trace:
            print("\n".join(report.lines))
        print(f"{name}: seed {args.seed}: {report.virtual_s:.1f} virtual s, {report.digest}")
        print_features(report.features)
    return 0


if __name__ == "__main__":
    sys.exit(main())
