"""The pause that follows a cluster restore; see `BackupSettings.is_paused`."""

from __future__ import annotations

from skep.domain.base import pairs, replace
from skep.domain.rows.backups import SETTINGS_ID, BackupSettings
from skep.domain.rows.nodes import Node
from skep.manager.database.store.core.tables import View
from skep.manager.database.store.core.transaction import Transaction


def is_cluster_paused(view: View) -> bool:
    """Return whether schedules are paused because the old cluster may still be running."""
    settings = view.get(BackupSettings, SETTINGS_ID)
    return settings is not None and settings.is_paused


def inherit_labels(tx: Transaction, node: Node) -> Node:
    """Return a node with the labels of the old cluster's node of that name. They apply once."""
    settings, prefix = tx.get(BackupSettings, SETTINGS_ID), f"{node.name}/"
    saved = () if settings is None else settings.node_labels
    labels = {path.removeprefix(prefix): value for path, value in saved if path.startswith(prefix)}
    if settings is None or not labels:
        return node
    remaining = tuple(label for label in saved if not label[0].startswith(prefix))
    tx.update(replace(settings, node_labels=remaining))
    return replace(node, labels=pairs(labels | dict(node.labels)))
