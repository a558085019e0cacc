"""A release in progress, as the pages of a stack and of a service show it."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence

from skep.client.convergence import is_paused
from skep.domain.base import Struct
from skep.domain.messages.control import StackView
from skep.domain.rows.objects import Service
from skep.domain.rows.updates import StackUpdate, UpdateStatus
from skep.explain.stacks import suggest_rollback, waiting_reasons
from skep.ui.core.viewmodels import to_seconds
from skep.ui.diagnosis import without_repeats
from skep.ui.offers import Offer


class Rollout(Struct, frozen=True, kw_only=True):
    """A release or a rollback that is in progress or paused."""

    revision: int
    """The revision that is released, or that a rollback undoes."""
    state: str
    """An `UpdateState` value."""
    started: float
    services: dict[str, str]
    """What each service is waiting for, or "" once it has started. The live state has the rest."""
    offers: tuple[Offer, ...]


def describe_stack(view: StackView, rollbacks: Container[int]) -> Rollout | None:
    """Return the rollout of a stack's deploys and service updates, or None between releases.

    `rollbacks` has the numbers of the revisions that restore an earlier one.
    """
    name, update = view.stack.name, view.stack.update
    updating = [item.service for item in view.services if _is_open(item.service.update)]
    if update is None or not _is_open(update) or _only_restarts(update):
        return describe_services(updating, names_service=True)
    waiting = waiting_reasons(view)
    changed = (change.name for change in update.services if not change.is_retained)
    rows = {key: waiting.get(key, "") for key in (*changed, *(row.name for row in updating))}
    rows |= dict.fromkeys(update.removed, "will be removed last")
    offers = [offer for service in updating for offer in _offer_decisions(service, len(updating))]
    can_undo = update.state.is_on_trial and update.revision not in rollbacks
    if can_undo and (rollback := suggest_rollback(view)):
        target = rollback[0]
        params = {"ref": name, **({"revision": target} if target else {})}
        label = f"Roll back to #{target}" if target else "Roll back"
        offers += without_repeats([Offer(label, "rollback-stack", params, stack=name)], offers)
    return _build(update, rows, offers)


def describe_services(
    services: Sequence[Service], *, names_service: bool = False
) -> Rollout | None:
    """Return the rollout of some services, or None if none of them is being updated."""
    updates = [(row, row.update) for row in services if row.update and _is_open(row.update)]
    if not updates:
        return None
    offers = [offer for row, _ in updates for offer in _offer_decisions(row, len(updates))]
    latest, update = max(updates, key=lambda item: item[1].revision)
    if update.state.is_on_trial and not update.is_restoring and latest.previous_revision:
        params, revision = {"ref": latest.name}, latest.previous_revision
        label = f"Roll back {latest.name}" if names_service else "Roll back"
        rollback = Offer(label, "rollback", params, service=latest.id, revision=revision)
        offers += without_repeats([rollback], offers)
    return _build(update, {row.name: "" for row, _ in updates}, offers)


def _is_open(update: UpdateStatus | StackUpdate | None) -> bool:
    return update is not None and (update.state.is_active or update.state.is_paused)


def _only_restarts(update: StackUpdate) -> bool:
    """Return whether an update only restarts the dependents of a service, outside a deploy."""
    return bool(update.services) and not any(change.revision for change in update.services)


def _offer_decisions(service: Service, count: int) -> Iterator[Offer]:
    """Offer what a user can decide for one of `count` services that are being updated."""
    suffix, params = f" {service.name}" if count > 1 else "", {"ref": service.name}
    if service.canary is not None and service.canary.phase.keeps_stable:
        if service.canary.phase.is_undecided:
            yield Offer(f"Promote{suffix}", "promote", params, service=service.id)
        yield Offer(f"Abort{suffix}", "abort", params, service=service.id)
    elif is_paused(service):
        yield Offer(f"Resume{suffix or ' update'}", "resume", params, service=service.id)


def _build(
    update: UpdateStatus | StackUpdate, services: dict[str, str], offers: Sequence[Offer]
) -> Rollout:
    return Rollout(
        revision=update.revision,
        state=update.state.value,
        started=to_seconds(update.started_at_ns),
        services=services,
        offers=tuple(offers),
    )
