"""The checklist that leads an admin through the setup of a new cluster."""

from __future__ import annotations

from skep.client import Cluster
from skep.client.membership import format_join_command
from skep.client.router_spec import is_on_one_machine
from skep.client.setup_steps import SetupStep, StepKind, list_setup_steps
from skep.domain.rows.nodes import NodeRole
from skep.domain.rows.users import UserRole
from skep.explain.text import format_time
from skep.ui import notifications, routers
from skep.ui.calls import Change, Params, Plan, Read, Result
from skep.ui.offers import Offer

_PAGES = {
    StepKind.NODES: "/nodes",
    StepKind.HTTPS: "/hosts",
    StepKind.BACKUPS: "/backups",
    StepKind.NOTIFICATIONS: "/notifications",
}


async def read_steps(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the steps, each with its page, and with its action unless it is done."""
    return {
        "cluster": (await cluster.info()).cluster.id,
        "steps": [
            {
                "title": step.title,
                "problem": step.problem,
                "page": _PAGES[step.kind],
                "offers": await _list_offers(cluster, step) if step.problem else [],
            }
            for step in await list_setup_steps(cluster)
        ],
    }


async def _list_offers(cluster: Cluster, step: SetupStep) -> list[Offer]:
    match step.kind:
        case StepKind.NODES:
            return [Offer("Show join command", "join-command")]
        case StepKind.HTTPS:
            return [await routers.offer_https(cluster)]
        case StepKind.NOTIFICATIONS:
            channels = (await cluster.notifications.status()).channels
            return [notifications.ADD, *map(notifications.offer_test, channels[:1])]
        case StepKind.BACKUPS:
            return []


async def show_join_command(cluster: Cluster, params: Params) -> Plan:
    """Plan to reveal the command that adds a worker."""
    effects = ["the command contains a secret token, with which any machine can join as a worker"]
    if is_on_one_machine(await cluster.nodes.list()):
        effects.append("warning: this is a local cluster, which other machines cannot reach")

    async def apply() -> Result:
        response = await cluster.membership.join_token(NodeRole.WORKER)
        notes = ["install Skep on the new machine, and run this command there as root"]
        if response.expires_at_ns is not None:
            notes.append(f"the token expires at {format_time(response.expires_at_ns)}")
        return Result(notes=tuple(notes), text=format_join_command(response))

    return Plan(effects=tuple(effects), command="skep join-token worker", apply=apply)


READS = (Read("setup", "Control/GetNotifications", read_steps),)
CHANGES = (Change("join-command", "Identity/GetJoinToken", show_join_command, role=UserRole.ADMIN),)
