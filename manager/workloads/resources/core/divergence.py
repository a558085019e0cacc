"""Records an administrator's decision about a diverged copy of a volume.

There are two steps, so that the live files can be copied in between: stop the tasks, and then
accept the directory that the engine now uses. The node starts no task until the second step.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.rows.ledger import Copy, CopyDecision
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Task, Volume
from skep.domain.rows.states import DesiredState, TaskState, order
from skep.errors import CallError, Code
from skep.explain.volume_recovery import Case, list_steps
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import is_limited
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration import ledger
from skep.manager.orchestration.volumes.copies import list_task_copies
from skep.manager.workloads.resources.core.find import find


def decide(tx: Transaction, volume: Volume, copy: Copy, *, stop: bool) -> tuple[str, ...]:
    """Stop the tasks on a diverged copy, or accept its new directory. Return notes for the user.

    Raises:
        CallError: The caller is not an admin, or a task still uses the live directory.
    """
    node = find(tx, Node, copy.node_id)
    if is_limited(tx.caller):
        raise CallError(
            Code.PERMISSION_DENIED, f"only admins may decide which files of {volume.name} to use"
        )
    tasks = _list_started(tx, volume, node)
    if stop:
        for task in tasks:
            if task.is_wanted:
                tx.update(replace(task, desired_state=DesiredState.SHUTDOWN))
        tx.update(ledger.decide(volume, copy, CopyDecision.STOP))
        return tuple(list_steps(Case(volume, replace(copy, decision=CopyDecision.STOP), node.name)))
    if tasks:
        raise failed_precondition(
            f"{tasks[0].name} is still using {copy.live_directory}; wait until it has stopped"
        )
    tx.update(ledger.decide(volume, copy, CopyDecision.ACCEPT))
    return (f"note: tasks now use the files in {copy.directory}, and Skep has deleted nothing",)


def _list_started(tx: Transaction, volume: Volume, node: Node) -> list[Task]:
    """Return the tasks that may have a process with the volume on a node."""
    return [
        task
        for task in tx.tasks_of_node(node.id)
        if order(task.status.state) >= order(TaskState.STARTING)
        and not task.is_terminal
        and volume.name in list_task_copies(tx, task, node)
    ]
