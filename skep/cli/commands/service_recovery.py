"""`skep service recover`."""

from __future__ import annotations

import sys
import time

from skep.cli.cluster import deletion, restore_wait, session
from skep.cli.commands.logs import parse_at
from skep.cli.errors import Exit, Failure
from skep.cli.parser.volume_restore import ServiceRecoverOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.client.volume_data import use_old_files
from skep.domain.base import matches_id
from skep.domain.messages.restores import RecoveryChoice, RecoveryPlan
from skep.explain.restores import describe_choice
from skep.explain.text import pluralize

# Older backups are selected with --at or --backup.
SHOWN_LIMIT = 15
FLAGS = "--latest, --at, --backup, --existing or --empty"
UNCHANGED = "nothing was changed"


@session.on_cluster
async def recover(cluster: Cluster, options: ServiceRecoverOptions) -> None:
    """Show the ways to recover a service, and carry out the selected one."""
    flags = (options.latest, options.at, options.backup, options.existing, options.empty)
    if sum(map(bool, flags)) > 1:
        raise Failure(f"specify only one of {FLAGS}", Exit.USAGE)
    services: set[str] = set()
    while True:
        plan = await cluster.restores.plan_recovery(options.ref)
        for text in plan.notes:
            note(f"warning: {text}")
        choice = _select(plan, options) if any(flags) else _prompt(plan)
        services.update(plan.services)
        if choice is None:
            await _use_old_files(cluster, plan, options.node)
        else:
            services.update(await _restore(cluster, plan, choice, options))
        if not plan.remaining or options.detach or options.backup or options.node:
            break
    if plan.remaining:
        note(f"warning: {plan.service} has more lost data; run this command again")
    elif not options.detach:
        await restore_wait.wait_for_services(cluster, services)


def _prompt(plan: RecoveryPlan) -> RecoveryChoice | None:
    """Print the choices and return the user's selection. None stands for the old files."""
    origin = f" from node {plan.old_node}" if plan.old_node else ""
    print(f"Unavailable data{origin}: {', '.join(plan.volumes)}")
    print(f"Used by: {', '.join(plan.services)}\n")
    print(f" 1. {plan.old_files}\n    loses nothing, if the files are intact")
    shown = [*plan.choices[:-1][:SHOWN_LIMIT], plan.choices[-1]]
    choices = {str(number): choice for number, choice in enumerate(shown, 2)}
    for number, choice in choices.items():
        print(f"{number:>2}. {describe_choice(choice)}\n    loses {choice.loss}", flush=True)
    if older := len(plan.choices) - len(shown):
        note(f"{pluralize(older, 'older backup')} can be selected with --at or --backup")
    if not sys.stdin.isatty():
        raise Failure(f"{UNCHANGED}; select a choice with {FLAGS}", Exit.USAGE)
    note(f"Select a choice [1-{len(shown) + 1}]:")
    selection = sys.stdin.readline().strip()
    if selection != "1" and selection not in choices:
        raise Failure(UNCHANGED, Exit.REFUSED)
    return choices.get(selection)


def _select(plan: RecoveryPlan, options: ServiceRecoverOptions) -> RecoveryChoice | None:
    if options.existing or options.empty:
        return plan.choices[-1] if options.empty else None
    at_ns = parse_at(options.at, time.time_ns())
    ids = {row.id for choice in plan.choices for row in choice.backups}
    ids = {id_ for id_ in ids if not options.backup or matches_id(options.backup, id_)}
    matches = [
        choice
        for choice in plan.choices
        if any(row.id in ids for row in choice.backups)
        and all(at_ns is None or row.taken_at_ns <= at_ns for row in choice.backups)
    ]
    if not matches or (options.backup and len(ids) > 1):
        raise Failure(
            f"{'several backups match' if matches else 'no usable backup matches'}; run 'skep "
            f"service recover {plan.service}' to see the choices",
            Exit.REFUSED,
        )
    choice = min(matches, key=_rank_by_consistency) if options.backup else matches[0]
    if choice.empty and not options.allow_empty:
        raise Failure(
            f"there is no matching backup of {', '.join(choice.empty)}; use --allow-empty to "
            "continue without that data",
            Exit.REFUSED,
        )
    return choice


def _rank_by_consistency(choice: RecoveryChoice) -> tuple[int, int]:
    times = [backup.taken_at_ns for backup in choice.backups]
    return len(choice.empty), max(times) - min(times)


async def _restore(
    cluster: Cluster, plan: RecoveryPlan, choice: RecoveryChoice, options: ServiceRecoverOptions
) -> tuple[str, ...]:
    """Carry out a choice, and return the names of the affected services."""
    note(f"{', '.join(plan.volumes)}: {describe_choice(choice)}, which loses {choice.loss}")
    if not options.force:
        deletion.confirm(f"Recover {', '.join(plan.services)}?", UNCHANGED)
    operation = await cluster.restores.recover(
        plan.service, choice, node=options.node, no_retain=options.no_retain
    )
    if options.detach:
        print(operation.id)
        return ()
    restore = await restore_wait.follow(cluster, operation)
    node = await cluster.nodes.get(restore.node_id or "")
    print(f"recovered {', '.join(plan.volumes)} on node {node.name}", flush=True)
    if plan.old_node:
        note(f"any old files on {plan.old_node} are retained, but never used automatically")
    return restore.services


async def _use_old_files(cluster: Cluster, plan: RecoveryPlan, node: str) -> None:
    if not (plan.can_use_old_files or node):
        raise Failure(f"{UNCHANGED}: {plan.old_files}", Exit.REFUSED)
    await use_old_files(cluster, plan, node)
    print(f"using the existing files of {', '.join(plan.volumes)}", flush=True)
