"""Describes copies of volumes that a node no longer has, has twice, or should not have."""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Collection, Iterable, Mapping, Sequence

from skep.domain.hostpaths import PATH_ADVICE
from skep.domain.project import parse_volume
from skep.domain.rows.ledger import Copy, CopyCondition
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.restores import RestoreTarget
from skep.explain.operations import display_id


def name_storage(name: str) -> str:
    """Return "volume NAME" or "bind mount PATH"."""
    return f"{'bind mount' if name.startswith('/') else 'volume'} {name}"


def describe_state(volume: Volume, names: Mapping[str, str]) -> str:
    """Return what is unusual about a volume, or "". `names` maps node IDs to names."""
    if volume.lock:
        return f"being {volume.lock.activity}"
    nodes = ", ".join(names.get(node, node) for node in volume.ledger.partial_nodes)
    states = [f"partly restored on {nodes}"] if nodes else []
    diverged = (copy.node_id for copy in volume.ledger.diverged)
    states += (f"directory changed on {names.get(node, node)}" for node in diverged)
    states += (f"unknown copy on {names.get(c.node_id, c.node_id)}" for c in volume.ledger.unknown)
    return ", ".join(states)


def describe_lost(name: str, lost: Copy) -> str:
    """State what has happened to a slot's copy of a volume or host path."""
    subject, node = name_storage(name), lost.node_name
    if lost.condition is CopyCondition.MISSING:
        return f"{subject} is missing on node {node}"
    if lost.condition is CopyCondition.REPLACED and name.startswith("/"):
        return f"a disk that held files of {subject} is not mounted on node {node}"
    if lost.condition is CopyCondition.REPLACED:
        return f"{subject} on node {node} was replaced, and is not the copy that had the data"
    if lost.condition is CopyCondition.OUTDATED:
        return f"{subject} on node {node} was reverted, and is missing its latest writes"
    if lost.condition is CopyCondition.MOVED:
        return (
            f"{subject} was moved from node {node} to node {lost.moved_to}, which the managers "
            "have no record of"
        )
    return f"{subject} was lost with node {node}" if node else f"{subject} awaits its recovery"


def advise_lost(name: str, lost: Copy, *, has_service: bool = True) -> str:
    """Explain how to continue after a node has reported the loss of a copy."""
    wait = "if its disk is not mounted, mount it, and the data is used again automatically"
    if name.startswith("/"):
        wait = PATH_ADVICE
    elif lost.condition is CopyCondition.OUTDATED:
        wait = "if you can undo the revert, do so, and the data is used again automatically"
    elif lost.condition is CopyCondition.MOVED:
        wait = (
            f"start node {lost.moved_to} and run 'skep cluster resume', and if the task still "
            f"waits, 'skep volume recover {shlex.quote(name)} --existing --node {lost.moved_to}'"
        )
    if has_service:
        return f"{wait}; otherwise, run 'skep service recover {lost.owner.service_name}'"
    return (
        f"{wait}; otherwise, deploy {lost.owner.service_name} again and recover it, or discard the "
        f"record with 'skep volume rm {name}'"
    )


def list_recovery_commands(name: str, node_name: str) -> dict[str, str]:
    """Return the commands for data that was lost with a node or a cluster, by their effect.

    `node_name` is empty for a shared volume.
    """
    quoted, commands = shlex.quote(name), {}
    existing = f"skep volume recover {quoted} --existing"
    if name.startswith("/"):
        commands["use the files that you have copied to a node"] = f"{existing} --node NODE"
    else:
        commands["import an export"] = f"skep volume import {quoted} FILE"
        if node_name:
            commands["use the files of a node that has rejoined"] = f"{existing} --node {node_name}"
        else:
            commands["keep its files once no old machine is writing to them"] = existing
    # Skep does not delete the files of a shared volume.
    effect = "start without the data" if node_name else "start even if it is empty"
    commands[effect] = f"skep volume recover {quoted} --empty"
    return commands


def advise_recovery(name: str, node_name: str) -> str:
    """Return `list_recovery_commands` as a sentence."""
    commands = list_recovery_commands(name, node_name).items()
    return ", or ".join(f"{effect} with '{command}'" for effect, command in commands)


def may_restore_lost_data(operation: Operation) -> bool:
    """Return whether an operation is of a kind that `advise_pending` reports."""
    is_restore = operation.restore is not None and operation.restore.target is RestoreTarget.LOST
    return is_restore or operation.recovery is not None


def advise_pending(operations: Iterable[Operation], name: str, lost: Copy) -> str:
    """Explain how to follow the unfinished restore of a lost copy, or return "" if it has none."""
    for row in operations:
        if row.is_finished or not may_restore_lost_data(row):
            continue
        if row.restore is None:
            # A recovery queues the restores of its volumes when it enters this phase.
            if row.phase is not OperationPhase.RECOVERING:
                return "the cluster is being restored; follow it with 'skep cluster restore'"
        elif any((p.volume, p.lost_node) == (name, lost.node_name) for p in row.restore.parts):
            return f"its restore is pending; follow it with 'skep operation wait {display_id(row)}'"
    return ""


def advise_losses(operations: Collection[Operation], name: str, losses: Sequence[Copy]) -> str:
    """Explain how to recover lost copies of a volume, or how to follow their pending restore.

    One pending restore replaces all commands, because `--empty` gives up every lost copy.
    """
    pending = (advise_pending(operations, parse_volume(name), lost) for lost in losses)
    commands = f"restore a backup, or {advise_recovery(name, losses[0].node_name)}"
    return next(filter(None, pending), commands)


def describe_diverged(volume: Volume, copy: Copy, node_name: str) -> str:
    """State where the live and the stale files of a diverged copy are."""
    subject = f"{name_storage(volume.display_name)} on node {node_name}"
    if copy.live_directory == copy.directory:
        return (
            f"the directory {copy.directory} of {subject} was removed, replaced or mounted over "
            "while a task was writing to it"
        )
    return (
        f"the data of {subject} is in {copy.live_directory}, but a new task would use a stale copy "
        f"in {copy.directory}"
    )


def advise_diverged(name: str, node_name: str) -> str:
    """Name the command that shows how to resolve a diverged copy."""
    return f"to see how to continue, run 'skep volume recover {name} --node {node_name}'"


def list_diverged_steps(
    volume: Volume, copy: Copy, node_name: str, *, is_stopped: bool = False
) -> list[str]:
    """Return the instructions for a diverged copy. The commands are the indented lines."""
    stop, accept = (
        f"    skep volume recover {shlex.quote(volume.display_name)} {flag} --node {node_name}"
        for flag in ("--stop", "--existing")
    )
    lines = []
    if copy.live_directory == copy.directory:
        if not is_stopped:
            lines += [
                "If you can put the original directory back, do so. Otherwise, dump a container's",
                f"database, or copy the files as root on {node_name} from below /proc/PID/root,",
                "where PID is a process of the task. Then stop the tasks:",
                stop,
            ]
        users = (at.service_name for at in copy.bindings)
        recover = f"skep service recover {next(users, 'SERVICE')}"
        return [*lines, f"Put the data back, or recover it with '{recover}'."]
    if not is_stopped:
        lines += ["Stop the tasks:", stop]
    start = ("Start the tasks in the new directory:", accept)
    return [*lines, *_advise_copying(copy, node_name), *start]


def _advise_copying(copy: Copy, node_name: str) -> list[str]:
    if copy.is_live_empty:
        return [
            f"There are no files in {copy.live_directory}, so do not copy from it.",
            "If its disk is not mounted, mount it, and ask for these steps again.",
        ]
    # The user may have moved the live files since the node's report, and may repeat the command.
    # The leading dot keeps the directory from being taken for a volume.
    template = posixpath.join(posixpath.dirname(copy.directory), ".replaced-XXXXXX")
    backup = f'--backup --backup-dir="$(mktemp -d {shlex.quote(template)})"'
    paths = shlex.join((f"{copy.live_directory}/", f"{copy.directory}/"))
    return [
        f"Copy the live files as root on {node_name}, unless you have already moved them. Without",
        "them, the latest writes are lost. The files that this replaces are kept in --backup-dir:",
        f"    rsync -aHAX --checksum --delete --numeric-ids {backup} {paths}",
    ]


def describe_unknown(name: str, node_name: str) -> str:
    """State that a node has files under a volume's name that are not the volume's data."""
    return f"node {node_name} has an unknown copy of volume {name}"


def advise_unknown(name: str, node_name: str) -> str:
    """Explain how an administrator uses or deletes an unknown copy."""
    return (
        f"to use it, stop the services that use another copy and run 'skep volume recover {name} "
        f"--existing --node {node_name}'; to delete it, run 'skep volume rm {name} --retained "
        f"{node_name}'"
    )
