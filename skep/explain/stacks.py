"""How a stack is as a whole: which of its services are the cause, and which only wait for them."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field

from skep.domain.messages.control import ServiceView
from skep.domain.rows.problems import Phase
from skep.domain.rows.stacks import Stack, StackRevision
from skep.domain.rows.updates import StackUpdate, UpdateState
from skep.domain.spec.order import Condition
from skep.explain import state
from skep.explain.text import listed

# The look of an update that is under way or waits for a person, and its name in lists. Once it is
# over, the services say how the stack is.
_UPDATES = {
    UpdateState.UPDATING: ("busy", "Updating"),
    UpdateState.PAUSED: ("bad", "Update paused"),
    UpdateState.ROLLBACK_STARTED: ("busy", "Rolling back"),
    UpdateState.ROLLBACK_PAUSED: ("bad", "Rollback paused"),
}
_MET = {
    Condition.STARTED: "to start",
    Condition.HEALTHY: "to be healthy",
    Condition.COMPLETED: "to complete",
}
_LOOKS = ("bad", "busy")


@dataclass(frozen=True)
class WholeStack:
    """A stack with its services. `causes` are those that aren't as specified and wait for no other
    one; `waiting` has what each of the others waits for."""

    stack: Stack
    services: Sequence[ServiceView]
    causes: tuple[ServiceView, ...] = field(init=False)
    waiting: dict[str, str] = field(init=False)

    def __post_init__(self) -> None:
        ill = {view.service.name: view for view in self.services if not is_well(view)}
        needs: dict[str, list[str]] = {}
        for each in self.stack.spec.dependencies:
            is_met = each.on not in ill or (
                each.condition is Condition.STARTED and ill[each.on].running > 0
            )
            if each.service in ill and not is_met:
                needs.setdefault(each.service, []).append(f"{each.on} {_MET[each.condition]}")
        waiting = {name: f"waits for {' and '.join(needs[name])}" for name in needs}
        update = self.stack.update
        if update is not None and update.state.is_active:
            # Until their turn comes, they run as before.
            waiting |= {
                each.name: each.message or "waits for its turn to be updated"
                for each in update.services
                if each.is_waiting
            }
        object.__setattr__(self, "waiting", waiting)
        causes = tuple(view for name, view in ill.items() if name not in waiting)
        object.__setattr__(self, "causes", causes)

    @property
    def status(self) -> tuple[str, str]:
        """The look of the stack ("good", "busy", "bad", or ""), and its state in a line, such as
        "Update paused: shop_web: 2 of 3 slots failed"."""
        update = self.stack.update
        if update is not None and update.state in _UPDATES:
            look, words = _UPDATES[update.state]
            return look, joined(words, failure(update) or self._cause)
        if self.causes:
            worst = self._worst
            look, words = state.of_service(worst)
            return look, joined(words.partition(": ")[0], self._cause)
        if not self.services:
            return "", "No services"
        if update is not None and is_given_up(update):
            how = "rolled back" if update.partial is None else "partially rolled back"
            return "busy", joined(f"Converged, {how}", failure(update))
        back = [
            view.service.name
            for view in self.services
            if view.phase is Phase.ROLLED_BACK
            and self.asked_revision(view) != view.service.revision
        ]
        if back:
            return "busy", f"Converged, rolled back: {listed(back)}"
        return "good", "Converged"

    def asked_revision(self, view: ServiceView) -> int:
        """The revision of a service that the stack's spec asks for: the present one, unless that is
        an earlier spec to which a failed update went back."""
        service = view.service
        wanted = (each.task for each in self.stack.spec.services if each.name == service.name)
        return service.revision if service.spec.task in wanted else service.asked_revision

    @property
    def _worst(self) -> ServiceView:
        looks = [state.of_service(view)[0] for view in self.causes]
        look = next((each for each in _LOOKS if each in looks), looks[0])
        return self.causes[looks.index(look)]

    @property
    def _cause(self) -> str:
        """Such as "waiting for shop_db.1: no suitable node"."""
        if not self.causes:
            return ""
        worst = self._worst
        name = worst.service.name
        why = state.of_service(worst)[1].partition(": ")[2]
        text = why if why.startswith(name) else joined(name, why)
        others = [view.service.name for view in self.causes if view is not worst]
        also = f"; also {listed(others)}" if others else ""
        return f"{'waiting for ' if self.waiting else ''}{text}{also}"


def is_well(view: ServiceView) -> bool:
    """Whether nothing is left to do for a service, or nothing that its stack would wait for."""
    if view.phase is Phase.REMOVING:
        return True
    return state.of_service(view)[0] in ("good", "") or (
        view.is_converged and view.phase is not Phase.GAVE_UP
    )


def is_given_up(update: StackUpdate) -> bool:
    """Whether an update has failed, and the revision before it runs again, or is about to."""
    return update.state.is_rollback and bool(update.failed or update.reason)


def of_stacks(stacks: Iterable[Stack], services: Iterable[ServiceView]) -> list[WholeStack]:
    """The stacks with their services, of all that there are."""
    found: dict[str | None, list[ServiceView]] = {}
    for view in services:
        found.setdefault(view.service.stack_id, []).append(view)
    return [WholeStack(stack, found.get(stack.id, ())) for stack in stacks]


def failure(update: StackUpdate) -> str:
    """Why an update has failed, with the service that it failed with."""
    if not update.failed or update.reason.startswith(update.failed):
        return update.reason
    return joined(update.failed, update.reason)


def downgrade_warning(names: Sequence[str]) -> str:
    """Explain the risk of manually rolling back these services, which have writable storage."""
    return (
        f"this rollback starts an earlier version of {', '.join(names)} on data that a later "
        "version may have changed, and the earlier version may be unable to read it"
    )


def partial_note(revision: StackRevision) -> str:
    """Name the services that an automatic rollback left on their new version; "" if none."""
    if revision.partial is None:
        return ""
    return f"not rolled back to protect data: {', '.join(revision.partial.services)}"


def joined(what: str, why: str) -> str:
    """Words with their reason, if there is one."""
    return f"{what}: {why}" if why else what
