"""The choices for a copy of a volume that needs a decision.

`list_choices` is their only source. Managers accept the choices that it returns, and every message
prints them, so the two cannot disagree.
"""

from __future__ import annotations

import posixpath
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from skep.domain.base import NodeId
from skep.domain.hostpaths import PATH_ADVICE
from skep.domain.messages.restores import RecoveryAction
from skep.domain.rows.ledger import Copy, CopyCondition, CopyDecision, CopyRole
from skep.domain.rows.objects import Volume
from skep.domain.rows.operations import Operation, OperationPhase
from skep.domain.rows.restores import RestoreTarget
from skep.explain import copies
from skep.explain.operations import display_id

ANY_NODE = "NODE"
_ADMINS = " (admins only)"


class Case(NamedTuple):
    """A copy that is lost, diverged, partial or unknown, or whose node is down."""

    volume: Volume
    copy: Copy
    node_name: str
    """Empty for a shared volume that is lost."""
    is_node_down: bool = False
    has_files: bool = False
    """Whether a node has files for a lost copy, even if the ledger does not show them."""

    @property
    def is_stranded(self) -> bool:
        """Whether the copy's slots have no access to their data."""
        return self.copy.is_lost or self.is_node_down


class Choice(NamedTuple):
    """A way to continue."""

    effect: str
    command: str = ""
    """Empty for a repair outside Skep."""
    action: RecoveryAction | None = None
    """Set if the command is `skep volume recover`."""
    node: str = ""


def list_cases(volume: Volume, names: Mapping[NodeId, str]) -> list[Case]:
    """Return the cases that a volume's ledger shows. `names` has the names of the nodes."""
    ledger = volume.ledger
    # Files that may replace a lost copy are part of that case.
    unknown = () if ledger.losses or volume.is_bind else ledger.unknown
    return [
        Case(volume, copy, copy.node_name or names.get(copy.node_id, copy.node_id))
        for copy in (*ledger.losses, *ledger.diverged, *ledger.partial, *unknown)
    ]


def list_choices(case: Case) -> list[Choice]:
    """Return the ways to continue, starting with the one that loses the least."""
    name, node = shlex.quote(case.volume.display_name), case.node_name
    if case.is_stranded:
        return [*_list_repairs(case), *_list_files(case), *_list_replacements(case)]
    if case.copy.role is CopyRole.PARTIAL:
        node = node if case.volume.is_per_node else ""
        where = f" --node {node}" if node else ""
        return [
            Choice("repeat the restore"),
            Choice("import an export", f"skep volume import {name} FILE{where}"),
            _choose(case, RecoveryAction.EXISTING, "accept the files as they are", node),
        ]
    if case.copy.role is CopyRole.UNKNOWN:
        effect = "stop the services that use another copy and switch to it"
        return [
            _choose(case, RecoveryAction.EXISTING, effect, node),
            Choice(f"delete it{_ADMINS}", f"skep volume rm {name} --retained {node}"),
        ]
    steps = Choice(
        "see how to keep the latest writes",
        f"{name_command(case.volume.display_name)} --node {node}",
    )
    stop = _choose(case, RecoveryAction.STOP, "stop its tasks", node)
    start = _choose(case, RecoveryAction.EXISTING, "use the new directory as it is", node)
    return [steps, stop, start] if case.copy.decision is CopyDecision.STOP else [steps, stop]


def _list_repairs(case: Case) -> Iterator[Choice]:
    copy, node = case.copy, case.node_name
    if case.is_node_down:
        yield Choice(f"repair node {node} (the tasks then resume there automatically)")
    elif case.volume.is_bind and copy.is_reported_lost:
        yield Choice(PATH_ADVICE)
    elif copy.condition is CopyCondition.OUTDATED:
        yield Choice("undo the revert (the data is then used again automatically)")
    elif copy.condition is CopyCondition.MOVED:
        yield Choice(f"start node {copy.moved_to} and resume the cluster (skep cluster resume)")
    elif copy.is_reported_lost:
        yield Choice(
            "if its disk is not mounted, mount it, and the data is used again automatically"
        )
    elif node and not _has_files(case):
        yield Choice(f"join the machine {node} again")


def _list_files(case: Case) -> Iterator[Choice]:
    volume, copy, use = case.volume, case.copy, RecoveryAction.EXISTING
    if case.is_node_down or volume.ledger.partial:
        return
    if not case.node_name:
        yield _choose(case, use, "once no old machine writes to it, use whatever it contains")
    elif volume.is_bind and copy.is_reported_lost:
        yield _choose(case, use, "if the path exists and the tasks still wait, accept it")
    elif volume.is_bind:
        yield _choose(case, use, "use the files that a node has at that path", ANY_NODE)
    elif copy.is_stale:
        if copy.moved_to and any(other.node_id != copy.node_id for other in volume.ledger.unknown):
            yield _choose(case, use, "use the moved files", copy.moved_to)
        yield _choose(case, use, "continue without the latest writes", case.node_name)
    elif _has_files(case):
        files = "that are there now" if copy.is_reported_lost else "that have survived"
        yield _choose(case, use, f"use the files {files}")


def _has_files(case: Case) -> bool:
    ledger, lost = case.volume.ledger, case.copy
    if lost.is_reported_lost:
        return case.has_files or ledger.unknown_on(lost.node_id, lost.engine) is not None
    is_only_loss = len(ledger.losses) == 1
    return case.has_files or any(is_only_loss or c.id == lost.id for c in ledger.survivors)


def _list_replacements(case: Case) -> Iterator[Choice]:
    volume = case.volume
    if not volume.is_bind:
        yield _choose(case, RecoveryAction.BACKUP, "look for a backup")
    if not (volume.is_bind or case.is_node_down):
        yield Choice(
            "import an export", f"skep volume import {shlex.quote(volume.display_name)} FILE"
        )
    # Skep empties neither shared storage nor a host path.
    if case.node_name and not (volume.is_bind and case.copy.is_reported_lost):
        yield _choose(case, RecoveryAction.EMPTY, "start without the data")


def _choose(case: Case, action: RecoveryAction, effect: str, node: str = "") -> Choice:
    words = [name_command(case.volume.display_name)]
    words += [] if action is RecoveryAction.BACKUP else [f"--{action.value}"]
    if case.is_stranded and case.node_name and len(case.volume.ledger.current) > 1:
        words += ["--from", case.node_name]
    words += ["--node", node] if node else []
    return Choice(effect + _ADMINS * _needs_admin(case, action), " ".join(words), action, node)


def _needs_admin(case: Case, action: RecoveryAction) -> bool:
    """Return whether a choice concerns files that are not known to be the volume's data."""
    copy = case.copy
    if not case.is_stranded:
        return copy.role is not CopyRole.PARTIAL
    is_known = bool(copy.id) and any(other.id == copy.id for other in case.volume.ledger.survivors)
    return action is RecoveryAction.EXISTING and case.volume.is_per_node and not is_known


def name_command(ref: str) -> str:
    """Return the command that lists the choices for a volume or a service."""
    return f"skep volume recover {shlex.quote(ref)}"


def describe(case: Case) -> str:
    """State what has happened to a copy."""
    name, copy, node = case.volume.display_name, case.copy, case.node_name
    if case.is_node_down:
        return f"{copies.name_storage(name)} is on node {node}, which is down"
    if copy.is_lost:
        return copies.describe_lost(name, copy)
    if copy.role is CopyRole.PARTIAL:
        return f"an import or restore of volume {name} was interrupted, so it may be incomplete"
    if copy.role is CopyRole.UNKNOWN:
        return f"node {node} has an unknown copy of volume {name}"
    return copies.describe_diverged(case.volume, copy, node)


def advise(case: Case, operations: Iterable[Operation] = ()) -> str:
    """Return the choices as a sentence, unless one of `operations` is restoring the copy."""
    texts = (
        f"{c.effect} with '{c.command}'" if c.command else c.effect for c in list_choices(case)
    )
    return advise_pending(operations, case) or "; or ".join(texts)


def explain(case: Case, operations: Iterable[Operation] = ()) -> str:
    """State what has happened to a copy, and how to continue."""
    return f"{describe(case)}: {advise(case, operations)}"


def explain_volume(
    volume: Volume, names: Mapping[NodeId, str], operations: Collection[Operation] = ()
) -> list[str]:
    """Apply `explain` to each of a volume's cases."""
    return [explain(case, operations) for case in list_cases(volume, names)]


def may_restore_lost_data(operation: Operation) -> bool:
    """Return whether an operation is of a kind that `advise_pending` reports."""
    is_restore = operation.restore is not None and operation.restore.target is RestoreTarget.LOST
    return is_restore or operation.recovery is not None


def advise_pending(operations: Iterable[Operation], case: Case) -> str:
    """Explain how to follow the unfinished restore of a lost copy, or return "" if it has none."""
    name, lost = case.volume.name, case.copy
    for row in operations if lost.is_lost else ():
        if row.is_finished or not may_restore_lost_data(row):
            continue
        if row.restore is None:
            # A recovery queues the restores of its volumes when it enters this phase.
            if row.phase is not OperationPhase.RECOVERING:
                return "the cluster is being restored; follow it with 'skep cluster restore'"
        elif any((p.volume, p.lost_node) == (name, lost.node_name) for p in row.restore.parts):
            return f"its restore is pending; follow it with 'skep operation wait {display_id(row)}'"
    return ""


def list_steps(case: Case) -> list[str]:
    """Return the instructions for a diverged copy, if it is one. Commands are indented."""
    copy, node = case.copy, case.node_name
    if case.is_stranded or not copy.is_undecided:
        return []
    stop, accept = (
        f"    {_choose(case, action, '', node).command}"
        for action in (RecoveryAction.STOP, RecoveryAction.EXISTING)
    )
    first = ["Stop the tasks:", stop]
    rest = [*_advise_copying(copy, node), "Start the tasks in the new directory:", accept]
    if copy.live_directory == copy.directory:
        first = [
            "If you can put the original directory back, do so. Otherwise, dump a container's",
            f"database, or copy the files as root on {node} from below /proc/PID/root,",
            "where PID is a process of the task. Then stop the tasks:",
            stop,
        ]
        rest = [
            f"Put the data back, or recover it with '{name_command(case.volume.display_name)}'."
        ]
    return rest if copy.decision is CopyDecision.STOP else [*first, *rest]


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
