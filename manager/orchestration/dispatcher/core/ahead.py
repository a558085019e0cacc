"""Decides whether a registering node has acted on a newer state than the leader has.

The decision must be committed before it has any effect. A deposed leader is also behind its nodes,
but cannot commit.
"""

from __future__ import annotations

from skep.domain.base import replace
from skep.domain.messages.session import RegisterRequest
from skep.domain.rows.nodes import Node
from skep.domain.rows.positions import HeldTask, NewerState
from skep.explain.text import printable
from skep.manager.database.raft.core.model import RECOVERY_BUMP
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.statuses import valid_volumes

TEXT_LIMIT = 128
# Keeps the node's row far below the size of a command.
TASKS_LIMIT_CHARACTERS = 128 * 1024


def is_ahead(node: Node, request: RegisterRequest, term: int, *, is_in_history: bool) -> bool:
    """Return whether a node is ahead of the leader of `term`.

    `is_in_history` tells whether the leader's history contains the node's position.
    """
    if request.position == node.discarded_position:
        return False
    # An admin has recovered the quorum since, and has agreed to lose the latest commits.
    if request.highest_term < term - RECOVERY_BUMP // 2:
        return False
    return request.highest_term > term or not is_in_history


def record_position(
    tx: Transaction, request: RegisterRequest, term: int, *, is_in_history: bool
) -> None:
    """Record whether a registered node is ahead of the leader."""
    node = tx.get(Node, request.node_id)
    assert node is not None, request.node_id
    state = None
    if is_ahead(node, request, term, is_in_history=is_in_history):
        state = NewerState(position=request.position, tasks=_sanitize(request.tasks))
    if state != node.newer_state:
        tx.update(replace(node, newer_state=state))


def _sanitize(reported: tuple[HeldTask, ...]) -> tuple[HeldTask, ...]:
    tasks, size = [], 0
    for task in reported:
        task = replace(
            task,
            service_name=printable(task.service_name[:TEXT_LIMIT]),
            image=printable(task.image[:TEXT_LIMIT]),
            volumes=valid_volumes(task.volumes),
        )
        texts = (task.id, task.service_name, task.image, task.release, *map("".join, task.volumes))
        size += sum(map(len, texts))
        if size > TASKS_LIMIT_CHARACTERS:
            break
        if task.id.isascii() and task.id.isalnum() and 0 <= task.slot < 1 << 31:
            tasks.append(task)
    return tuple(tasks)
