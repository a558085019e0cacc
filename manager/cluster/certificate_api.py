"""The API handler that adds a domain, which a manager loads on its first call."""

from __future__ import annotations

from skep.domain.rows.domains import AddDomainRequest, AddDomainResponse
from skep.domain.rows.nodes import Node
from skep.errors import Retryable
from skep.manager.cluster.certificates.adapters import lego
from skep.manager.cluster.certificates.core import domains
from skep.manager.cluster.context import ApiContext
from skep.manager.database.rpc.errors import failed_precondition


async def add_domain(context: ApiContext, request: AddDomainRequest) -> AddDomainResponse:
    """Store a domain, after checking that any manager that becomes the leader can run lego."""
    domains.check_request(request)
    leader = context.leader
    missing = [node_id for node_id in leader.manager_ids if leader.lego_missing.get(node_id)]
    if names := sorted(row.name for i in missing if (row := context.store.tables.get(Node, i))):
        raise failed_precondition(
            f'executable "lego" not found on {", ".join(names)}; {lego.INSTALL_ADVICE}'
        )
    try:
        await lego.check_provider(request)
    except Retryable as error:
        raise failed_precondition(str(error)) from None
    response: AddDomainResponse = await context.mutate(domains.add_domain, request)
    return response
