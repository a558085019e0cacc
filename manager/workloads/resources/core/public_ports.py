"""Reports the ports that a change opens on a public address, and guards those of databases."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from skep.domain.public_ports import PublicPort, PublicPorts
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.spec.service import ServiceSpec
from skep.errors import PUBLIC_PORTS, PUBLIC_PORTS_ADVICE, CallError, Code
from skep.explain.public_ports import describe_databases, describe_public_ports
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.port_access import read_port_access


class PortReview(NamedTuple):
    """The public ports of the services in a request."""

    opened: Sequence[PublicPort] = ()
    kept: Sequence[PublicPort] = ()
    """The ports that were public before."""

    @property
    def databases(self) -> list[PublicPort]:
        """The opened ports that need a confirmation."""
        return [item for item in self.opened if item.may_be_accidental]

    def check(self, *, is_confirmed: bool) -> None:
        """Raise CallError if a confirmation is missing."""
        if self.databases and not is_confirmed:
            message = describe_databases(self.databases) + PUBLIC_PORTS_ADVICE
            raise CallError(Code.FAILED_PRECONDITION, message, {PUBLIC_PORTS: "unconfirmed"})

    def list_notes(self, *, is_plan: bool = False) -> tuple[str, ...]:
        """Return the notes for a response. Only a plan repeats the ports that were public."""
        notes = []
        if ports := (*self.opened, *(self.kept if is_plan else ())):
            notes.append(f"note: {describe_public_ports(ports)}")
        if self.databases:
            notes.append(f"warning: {describe_databases(self.databases)}")
        return tuple(notes)


def review_ports(view: View, specs: Sequence[ServiceSpec], stack: str = "") -> PortReview:
    """Compare the public ports of `specs` with those in `view`, the state before the change.

    A port that moves between the services of `stack`, as in a rename, is not new.
    """
    finder = PublicPorts(view.all(Node), read_port_access(view))
    ports = [item for spec in specs for item in finder.find(spec)]
    if not ports:
        return PortReview()
    known = {_identify(item) for old in _list_old(view, specs, stack) for item in finder.find(old)}
    return PortReview(
        opened=[item for item in ports if _identify(item) not in known],
        kept=[item for item in ports if _identify(item) in known],
    )


def _list_old(view: View, specs: Sequence[ServiceSpec], stack: str) -> Iterable[ServiceSpec]:
    row = view.named(Stack, stack) if stack else None
    # An unfinished deploy has yet to apply some of the stack's specs.
    deployed = () if row is None else row.spec.services
    services = (view.named(Service, spec.name) for spec in (*specs, *deployed))
    return (*deployed, *(service.spec for service in services if service is not None))


def _identify(item: PublicPort) -> object:
    # An assigned port belongs to its service.
    return item.port.published or item.service, item.port.target, item.port.protocol
