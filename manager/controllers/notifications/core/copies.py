"""The conditions of copies of volumes that are missing, replaced, diverged or unknown."""

from __future__ import annotations

from collections.abc import Iterator

from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service, Volume
from skep.explain import copies
from skep.explain.text import join_names
from skep.manager.controllers.notifications.core.conditions import Condition, State
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.volumes.divergence import list_diverged

# After a reboot, a disk may be mounted a few seconds after the agent has started.
LOSS_DELAY_S = 15.0


def observe_copies(view: View) -> Iterator[Condition]:
    """Yield a failing condition for each such copy. It is resolved once it is no longer yielded."""
    for volume in tuple(view.all(Volume)):
        subject = copies.name_storage(volume.display_name)
        by_node = {lost.node_name: lost for lost in volume.ledger.losses if lost.is_reported_lost}
        for node_name, lost in by_node.items():
            waiting = (at for at in volume.ledger.waiting if at.node_id == lost.node_id)
            names = sorted({at.service_name for at in waiting})
            has_service = view.named(Service, lost.owner.service_name) is not None
            details = [
                _as_sentence(copies.describe_lost(volume.display_name, lost)),
                f"No task starts with it: {join_names(names)}",
                _as_sentence(
                    copies.advise_lost(volume.display_name, lost, has_service=has_service)
                ),
            ]
            title = f"The data of {subject} is missing on node {node_name}"
            key = f"lost/{volume.id}/{node_name}"
            yield Condition(key, State.FAILING, title, details.copy, LOSS_DELAY_S)
        for copy in list_diverged(volume):
            if (node := view.get(Node, copy.node_id)) is not None:
                details = [
                    _as_sentence(copies.describe_diverged(volume, copy, node.name)),
                    "Restarts, file backups and moves are rejected until an administrator decides.",
                    _as_sentence(copies.advise_diverged(volume.display_name, node.name)),
                ]
                title = f"The directory of {subject} has changed on node {node.name}"
                key = f"diverged/{volume.id}/{node.id}"
                yield Condition(key, State.FAILING, title, details.copy)
        # The files that have replaced a lost copy are part of that incident.
        yield from () if volume.ledger.losses else _observe_unknown(view, volume)


def _observe_unknown(view: View, volume: Volume) -> Iterator[Condition]:
    for copy in volume.ledger.unknown:
        if (node := view.get(Node, copy.node_id)) is not None:
            details = [
                "No task uses these files. They may be the data that the services should have.",
                _as_sentence(copies.advise_unknown(volume.display_name, node.name)),
            ]
            title = _as_sentence(copies.describe_unknown(volume.display_name, node.name)).rstrip(
                "."
            )
            key = f"unknown/{volume.id}/{node.id}"
            yield Condition(key, State.FAILING, title, details.copy)


def _as_sentence(text: str) -> str:
    return f"{text[0].upper()}{text[1:]}."
