"""`skep backup restore`, `skep backup verify` and `skep volume recover`."""

from __future__ import annotations

import asyncio
import functools
import sys
import time

from skep.cli.cluster import deletion, restore_wait, session, short_names
from skep.cli.commands.logs import parse_at
from skep.cli.errors import Exit, Failure
from skep.cli.parser.volume_backup import (
    BackupRestoreOptions,
    BackupVerifyOptions,
    VolumeRecoverOptions,
)
from skep.cli.terminal import prompt
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.base import matches_id
from skep.domain.messages.restores import (
    RecoveryAction,
    RecoveryChoice,
    RecoveryPlan,
    RecoveryResult,
)
from skep.domain.rows.nodes import NodeState
from skep.explain.restores import (
    ask_to_replace,
    describe_choice,
    describe_source,
    describe_verified,
    format_choice,
    list_doubts,
    list_recent,
)
from skep.explain.text import pluralize
from skep.explain.volume_recovery import name_command

UNCHANGED = "nothing was changed"


@session.on_cluster
async def restore(cluster: Cluster, options: BackupRestoreOptions) -> None:
    """Restore a volume, and wait until its services are running again."""
    start = functools.partial(
        cluster.restores.start,
        options.volume,
        to=options.to or "",
        preview=options.preview or "",
        node=options.node,
        retained=options.retained or "",
        no_retain=options.no_retain,
        ignore_budget=options.ignore_budget,
    )
    at_ns = parse_at(options.at, time.time_ns())
    dry_run = await start(backup=options.backup or "", at_ns=at_ns, slot=options.slot, dry_run=True)
    plan = restore_wait.get_restore(dry_run)
    part = plan.parts[0]
    for warning in list_doubts(part):
        note(warning)
    if (question := ask_to_replace(plan)) and not options.force:
        await deletion.ask(cluster, question, "nothing was restored")
    started = await start(backup=part.backup_id)
    if options.detach:
        print(started.id)
        return
    finished = await restore_wait.follow(cluster, started)
    print(f"restored {part.display_name} from {describe_source(part)}", flush=True)
    view = await cluster.volumes.get(part.volume)
    names = {*finished.services, *view.services}
    if previews := names & await _list_preview_services(cluster, view.volume.stack):
        # A broken preview does not mean that the restore of production has failed.
        note(f"not waiting for the services of previews: {', '.join(sorted(previews))}")
    await restore_wait.wait_for_services(cluster, names - previews)


async def _list_preview_services(cluster: Cluster, stack: str) -> set[str]:
    """Return the names of the services in all previews of a stack."""
    stacks = await cluster.stacks.list()
    ids = {row.id for row in stacks if row.preview and row.preview.stack == stack}
    views = await cluster.services.list() if ids else ()
    return {view.service.name for view in views if view.service.stack_id in ids}


@session.on_cluster
async def verify(cluster: Cluster, options: BackupVerifyOptions) -> None:
    """Restore a backup into a scratch volume, and run a check on it."""
    started = await cluster.restores.verify(
        options.volume,
        check=options.check,
        backup=options.backup or "",
        at_ns=parse_at(options.at, time.time_ns()),
        slot=options.slot,
        node=options.node,
    )
    if options.detach:
        print(started.id)
        return
    finished = await restore_wait.follow(cluster, started)
    print(f"{options.volume}: {describe_verified(finished)}")


@session.on_cluster
async def recover_service(cluster: Cluster, options: VolumeRecoverOptions) -> None:
    """Recover all volumes of a service."""
    service = (await cluster.services.get(await short_names.resolve(cluster, options.ref))).service
    # A name would select the volume that has it, if there is one.
    is_ambiguous = any(view.volume.name == service.name for view in await cluster.volumes.list())
    options.ref = service.id if is_ambiguous else service.name
    await _recover(cluster, options)


@session.on_cluster
async def recover(cluster: Cluster, options: VolumeRecoverOptions) -> None:
    """Show the choices for a volume or a service, and carry out the selected one."""
    await _recover(cluster, options)


async def _recover(cluster: Cluster, options: VolumeRecoverOptions) -> None:
    action = _read_action(options)
    while True:
        plan = await cluster.restores.plan_recovery(
            options.ref, action=action, node=options.node, source=options.source
        )
        for text in plan.notes:
            note(f"warning: {text}")
        choice = _select(plan, action, options) if action else _prompt(plan, options)
        result = await _apply(cluster, plan, choice, options)
        if not plan.remaining or options.detach or options.backup or options.node:
            break
    for text in result.problems:
        note(f"warning: {text}")
    if not options.detach:
        await restore_wait.wait_for_services(cluster, result.starting)


def _read_action(options: VolumeRecoverOptions) -> RecoveryAction | None:
    actions = [RecoveryAction.BACKUP for flag in (options.latest, options.at) if flag]
    actions += (action for action in RecoveryAction if getattr(options, action.value))
    if len(actions) > 1:
        flags = "--latest, --at, --backup, --existing, --empty or --stop"
        raise Failure(f"specify only one of {flags}", Exit.USAGE)
    return actions[0] if actions else None


def _prompt(plan: RecoveryPlan, options: VolumeRecoverOptions) -> RecoveryChoice:
    """Print the choices and return the user's selection."""
    print("\n".join((*plan.problems, *plan.steps)), flush=True)
    if plan.steps or not plan.choices:
        raise Failure(UNCHANGED, Exit.USAGE)
    users = f", used by {', '.join(plan.services)}" if plan.services else ""
    print(f"\nChoices for {', '.join(plan.volumes)}{users}:")
    choices = {str(number): choice for number, choice in enumerate(list_recent(plan), 1)}
    source = plan.old_node if plan.remaining else options.source
    for number, choice in choices.items():
        command = format_choice(options.ref, choice, options.node, source)
        print(f"{number:>2}. {describe_choice(choice)}\n    {command}", flush=True)
    if older := len(plan.choices) - len(choices):
        note(f"{pluralize(older, 'older backup')} can be selected with --at or --backup")
    if not sys.stdin.isatty():
        raise Failure(f"{UNCHANGED}; run one of these commands", Exit.USAGE)
    number = prompt.read_line(f"Select a choice [1-{len(choices)}]:")
    if (selection := choices.get(number)) is None:
        raise Failure(UNCHANGED, Exit.REFUSED)
    return selection


async def _apply(
    cluster: Cluster, plan: RecoveryPlan, choice: RecoveryChoice, options: VolumeRecoverOptions
) -> RecoveryResult:
    names = ", ".join(plan.volumes)
    if choice.loss:
        note(f"{names}: {describe_choice(choice)}")
        if not options.force:
            await deletion.ask(cluster, f"Recover {', '.join(plan.services) or names}?", UNCHANGED)
    result = await cluster.restores.recover(
        options.ref, choice, node=options.node, source=plan.old_node, no_retain=options.no_retain
    )
    if choice.action is RecoveryAction.STOP:
        await _wait_until_stopped(cluster, plan)
        print(f"no task is using {names} on node {plan.old_node} anymore")
    elif result.operation is None:
        print(f"recovered {names}", flush=True)
    elif options.detach:
        print(result.operation.id)
    else:
        restore = await restore_wait.follow(cluster, result.operation)
        node = await cluster.nodes.get(restore.node_id or "")
        print(f"recovered {names} on node {node.name}", flush=True)
        if plan.old_node and not options.no_retain:
            note(f"any old files on {plan.old_node} are retained, but never used automatically")
    for text in result.notes:
        print(text, flush=True)
    return result


async def _wait_until_stopped(cluster: Cluster, plan: RecoveryPlan) -> None:
    """Return only when the live files no longer change, because the user copies them next."""
    while any(
        task.as_origin().service_name in plan.services and not (task.is_wanted or task.is_terminal)
        for task in await cluster.tasks.list(node=plan.old_node, all=True)
    ):
        if (await cluster.nodes.get(plan.old_node)).state is NodeState.DOWN:
            raise Failure(f"node {plan.old_node} is down, so its tasks may still be running")
        await asyncio.sleep(session.POLL_INTERVAL_S)


def _select(
    plan: RecoveryPlan, action: RecoveryAction, options: VolumeRecoverOptions
) -> RecoveryChoice:
    if action is not RecoveryAction.BACKUP:
        # The manager decides whether the state has this choice.
        losing = (choice for choice in plan.choices if choice.action is action and choice.loss)
        return next(losing, RecoveryChoice(action=action))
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
            f"{'several backups match' if matches else 'no usable backup matches'}; run "
            f"'{name_command(options.ref)}' to see the choices",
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
