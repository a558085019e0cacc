"""The ingress router's task, and the facts of a node that runs it."""

from __future__ import annotations

from skep.client.router_spec import Router, router_spec
from skep.domain.base import replace
from skep.domain.spec.service import PROCESS
from skep.worker.engine.protocol import NodeFacts
from tests.unit.worker.fakes import assignment

FACTS = NodeFacts(node_id="w1", hostname="w1")
WEB = assignment()
ROUTER = replace(WEB, spec=router_spec(Router(PROCESS, "traefik"), shares_machine=False))
