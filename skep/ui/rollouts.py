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
from skep.ui.diagnosis import ROLLBACKS, without_repeats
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
    if update is None or not _is_open(update):
        return describe_services(updating)
    waiting = waiting_reasons(view)
    changed = (change.name for change in update.services if not change.is_retained)
    rows = {key: waiting.get(key, "") for key in (*changed, *(row.name for row in updating))}
    rows |= dict.fromkeys(update.removed, "will be removed last")
    offers = [offer for service in updating for offer in _offer_decisions(service, len(updating))]
    can_undo = update.state.is_on_trial and update.revision not in rollbacks
    if can_undo and (rollback := suggest_rollback(view)):
        params = {"ref": name, **({"revision": rollback[0]} if rollback[0] else {})}
        offers.append(Offer("Roll back", "rollback-stack", params, stack=name))
    return _build(update, rows, offers, updating)


def describe_services(services: Sequence[Service]) -> Rollout | None:
    """Return the rollout of some services, or None if none of them is being updated."""
    updates = [(row, row.update) for row in services if row.update and _is_open(row.update)]
    if not updates:
        return None
    offers = [offer for row, _ in updates for offer in _offer_decisions(row, len(updates))]
    latest, update = max(updates, key=lambda item: item[1].revision)
    if update.state.is_on_trial and not update.is_restoring and latest.previous_revision:
        params, revision = {"ref": latest.name}, latest.previous_revision
        offers.append(Offer("Roll back", "rollback", params, service=latest.id, revision=revision))
    return _build(update, {row.name: "" for row, _ in updates}, offers, services)


def _is_open(update: UpdateStatus | StackUpdate | None) -> bool:
    return update is not None and (update.state.is_active or update.state.is_paused)


def _offer_decisions(service: Service, count: int) -> Iterator[Offer]:
    """Offer what a user can decide for one of `count` services that are being updated."""
    suffix, params = f" {service.name}" if count > 1 else "", {"ref": service.name}
    if service.canary is not None and service.canary.phase.keeps_stable:
        if service.canary.phase.is_undecided:
            yield Offer(f"Promote{suffix}", "promote", params, service=service.id)
        yield Offer("Abort", "abort", params, service=service.id)
    elif is_paused(service):
        yield Offer(f"Resume{suffix or ' update'}", "resume", params, service=service.id)


def _build(
    update: UpdateStatus | StackUpdate,
    rows: dict[str, str],
    offers: Sequence[Offer],
    services: Sequence[Service],
) -> Rollout:
    updates = (row.update for row in services if row.update and _is_open(row.update))
    if any(other.revision != update.revision for other in updates):
        # One button could not say which release it undoes. Each service's page has its own.
        offers = [offer for offer in offers if offer.change not in ROLLBACKS]
    return Rollout(
        revision=update.revision,
        state=update.state.value,
        started=to_seconds(update.started_at_ns),
        services=rows,
        offers=without_repeats(offers),
    )
