"""Files for nodes that run an ingress router: all certificates and ACME challenge responses.

Private keys are never sent to other nodes.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from skep.domain import ingress
from skep.domain.base import NodeId, ServiceId, lookup, pairs
from skep.domain.messages.endpoints import RouterCertificate, RouterFiles, is_placed
from skep.domain.rows.authority import split_pem
from skep.domain.rows.objects import Secret, Service, Task
from skep.manager.database.store.core.command import Change
from skep.manager.database.store.core.tables import View


class Routers:
    """The nodes that run an ingress router, and the files that the router needs.

    Attributes:
        nodes: The nodes that run a router.
    """

    def __init__(self) -> None:
        self._files = RouterFiles()
        self._services: frozenset[ServiceId] = frozenset()
        self.nodes: frozenset[NodeId] = frozenset()

    def files_for(self, node_id: NodeId) -> RouterFiles | None:
        """Return the router files for a node, or None if it does not run a router."""
        return self._files if node_id in self.nodes else None

    def reset(self, view: View) -> None:
        """Rebuild all state from `view`."""
        self._services = frozenset(
            row.id for row in view.all(Service) if ingress.is_router(row.spec)
        )
        self._find_nodes(view)
        self._files = _files(view)

    def apply(self, view: View, changes: Iterable[Change]) -> frozenset[NodeId]:
        """Apply one commit, and return the nodes whose files changed."""
        nodes, files = self.nodes, self._files
        for change in changes:
            match change.row:
                case Secret():
                    self._files = _files(view)
                case Service() as row if ingress.is_router(row.spec) or row.id in self._services:
                    if ingress.is_router(row.spec) != (row.id in self._services):
                        self._services ^= {row.id}
                        self._find_nodes(view)
                    self._files = _files(view)
                case Task(service_id=service_id) if service_id in self._services:
                    self._find_nodes(view)
        if files != self._files:
            return nodes | self.nodes
        return frozenset() if nodes is self.nodes else nodes ^ self.nodes

    def _find_nodes(self, view: View) -> None:
        tasks = (
            task
            for service in self._services
            for task in view.tasks_of_service(service, include_extra=True)
        )
        placed = (task for task in tasks if is_placed(task) and not task.is_reported)
        self.nodes = frozenset(task.node_id for task in placed if task.node_id is not None)


def _files(view: View) -> RouterFiles:
    secrets = sorted(view.all(Secret), key=lambda secret: secret.name)
    routers = (row.spec for row in view.all(Service) if ingress.is_router(row.spec))
    return RouterFiles(
        certificates=tuple(_certificates(secrets)),
        challenges=pairs(_challenge_responses(secrets)),
        ports=next(map(ingress.ports_of, routers), ()),
    )


def _certificates(secrets: Iterable[Secret]) -> Iterator[RouterCertificate]:
    for secret in secrets:
        if lookup(secret.spec.labels, ingress.HOST) is not None:
            chain, key = split_pem(secret.spec.data)
            if chain and key:
                yield RouterCertificate(chain=chain, key=key)


def _challenge_responses(secrets: Iterable[Secret]) -> Iterator[tuple[str, str]]:
    for secret in secrets:
        token = ingress.challenge_of(secret)
        if token is not None:
            yield token, secret.spec.data.decode("utf-8", "replace")
