"""Checks that no task is placed against a required affinity rule, except next to its data."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from skep.domain.messages.control import WatchAction
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.stacks import Stack
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import Tables
from tests.support.affinity import (
    MISPLACED,
    Rule,
    list_one_sided,
    list_rules,
    list_violations,
    returns_to_data,
)


class AffinityChecker:
    """Compares each assignment with the rules that were in effect before and after its command."""

    def __init__(self, fail: Callable[[str], None]) -> None:
        self._fail = fail
        self._rules: set[Rule] = set()

    def applied(self, changes: Sequence[Change], tables: Tables) -> None:
        """Check the assignments of one command."""
        before = self._rules
        if any(isinstance(change.row, Service | Stack) for change in changes):
            self._rules = list_one_sided(list_rules(tables))
        if not (rules := before & self._rules):
            return
        # A target may have come or gone later in the same command.
        changed = {c.row.service_name for c in changes if isinstance(c.row, Task)}
        changed |= {c.row.name for c in changes if isinstance(c.row, Service)}
        has_node = any(isinstance(change.row, Node) for change in changes)
        rules = {(n, r) for n, r in rules if not (r.is_same and (has_node or r.service in changed))}
        for change in changes:
            task, old = change.row, None if change.action is WatchAction.CREATE else change.old
            is_new = not (isinstance(old, Task) and old.node_id)
            if isinstance(task, Task) and task.node_id and is_new and not task.owner_task_ids:
                for violation in list_violations(tables, task, rules):
                    if not returns_to_data(tables, task, changes):
                        self._fail(f"{MISPLACED}: {violation}")
