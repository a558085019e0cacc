"""Rejects routing with which the ingress router could admit requests that the labels refuse.

Only new hazards are rejected, so a service that already has one can still be updated. Without the
ingress router, the labels may be meant for another proxy. They are checked when it is enabled.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass, field

from skep.domain.base import ServiceId, replace
from skep.domain.claims import Claimant, claims_after, list_requests, to_claimant
from skep.domain.ingress import is_router
from skep.domain.protection import MissingMiddleware, find_hazards
from skep.domain.rows.objects import Service
from skep.domain.spec.routing import NO_ROUTING, routing_of
from skep.domain.spec.service import ServiceSpec
from skep.errors import invalid_field
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core import rejections
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import stack_name

_NOTES_LIMIT = 10

_Services = dict[str, tuple[Service, Claimant]]


@dataclass(frozen=True)
class RouteChange:
    """What a request is going to do to the services of one stack, or of none."""

    stack: str = ""
    specs: Mapping[str, ServiceSpec] = field(default_factory=dict)
    """The new specs, by their field path in the request."""
    removed: Collection[str] = ()
    is_rollback: bool = False
    is_partial: bool = False
    """Whether a later request may define a middleware of the stack.

    `docker stack deploy` writes one service at a time, in random order.
    """


def check_routes(tx: Transaction, change: RouteChange) -> tuple[str, ...]:
    """Check a change before it is written, and return warnings about the hazards that remain.

    Raises:
        Rejected: A spec has a new hazard.
        CallError: The change enables the ingress router, which would serve a hazardous route.
    """
    paths = {spec.name: path for path, spec in change.specs.items()}
    rows = filter(None, (tx.named(Service, name) for name in (*paths, *change.removed)))
    specs = (*change.specs.values(), *(row.spec for row in rows))
    if not any(is_router(spec) or routing_of(spec) != NO_ROUTING for spec in specs):
        return ()
    live = [row for row in tx.all(Service) if not row.is_removing]
    had_router = any(is_router(row.spec) for row in live)
    if not (had_router or any(map(is_router, change.specs.values()))):
        return ()
    before = {row.name: (row, replace(to_claimant(row), stack=stack_name(tx, row))) for row in live}
    after = {name: item for name, item in before.items() if name not in change.removed}
    after |= _apply(tx, change, before)
    hazards = find_hazards(after.values())
    known = find_hazards(before.values()) if hazards and had_router else {}
    notes = []
    for name, items in hazards.items():
        # A hazard without a rule also affects the routes that are added later.
        is_wider = name in known and _list_requests(after, name) - _list_requests(before, name)
        old = {hazard for hazard in known.get(name, ()) if hazard.rule or not is_wider}
        for hazard in items:
            text = f"{name}: {hazard.describe()}; {hazard.remedy}"
            may_follow = isinstance(hazard, MissingMiddleware) and "@" not in hazard.name
            if hazard in old or change.is_rollback or (change.is_partial and may_follow):
                notes += [text] if name in paths or hazard not in old else []
            elif name in paths:
                problem = f"unsafe routing for {name}: {hazard.reason}; {hazard.remedy}"
                rejections.reject(tx, invalid_field(f"{paths[name]}.labels", problem))
                break
            elif had_router or hazard.is_refused:
                notes.append(text)
            else:
                raise failed_precondition(
                    f"cannot enable ingress with the routing of {name}: {hazard.reason}; "
                    f"{hazard.remedy}"
                )
    if len(notes) > _NOTES_LIMIT:
        notes[_NOTES_LIMIT:] = ["more routes are affected; see 'skep ingress ls'"]
    return tuple(f"warning: {text}" for text in notes)


def _list_requests(services: _Services, name: str) -> set[str]:
    return set(list_requests(services[name][1].labels))


def _apply(
    tx: Transaction, change: RouteChange, before: _Services
) -> Iterator[tuple[str, tuple[Service, Claimant]]]:
    """Yield the services with the new specs."""
    for spec in change.specs.values():
        if spec.name in before:
            old = before[spec.name][0]
            row = replace(old, spec=spec, claims=claims_after(old, spec, tx.now_ns))
        else:
            row = Service(id=ServiceId(""), name=spec.name, spec=spec, created_at_ns=tx.now_ns)
        yield spec.name, (row, replace(to_claimant(row), stack=change.stack))
