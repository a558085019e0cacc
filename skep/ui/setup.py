"""The production checklist, with the pages and actions that fix its items."""

from __future__ import annotations

from skep.client import Cluster
from skep.client.membership import format_join_command
from skep.client.router_spec import is_on_one_machine
from skep.domain.messages.checklist import ChecklistItem, ChecklistTopic
from skep.domain.rows.nodes import NodeRole
from skep.domain.rows.users import UserRole
from skep.explain.failover import FailoverTable, build_failover_table
from skep.explain.text import format_time
from skep.ui import notifications, routers
from skep.ui.calls import Change, Params, Plan, Read, Result
from skep.ui.offers import Offer

_TITLES_AND_PAGES = {
    ChecklistTopic.MANAGERS: ("Managers", "/nodes"),
    ChecklistTopic.NODES: ("Available nodes", "/nodes"),
    ChecklistTopic.BACKUPS: ("Verified backups", "/backups"),
    ChecklistTopic.NOTIFICATIONS: ("Notification delivery", "/notifications"),
    ChecklistTopic.ENCRYPTION: ("Encryption", "/networks"),
    ChecklistTopic.LISTENERS: ("Public listeners", "/nodes"),
    ChecklistTopic.HTTPS: ("HTTPS", "/hosts"),
    ChecklistTopic.DISK: ("Disk space", "/nodes"),
    ChecklistTopic.CREDENTIALS: ("Credentials", "/users"),
    ChecklistTopic.PORTS: ("Public ports", "/networks"),
    ChecklistTopic.FAILOVER: ("Failover", "/nodes"),
}


async def read_checklist(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return the items, each with its page, and with its actions if it needs any."""
    return {
        "cluster": (await cluster.info()).cluster.id,
        "steps": [
            {
                "title": _TITLES_AND_PAGES[item.topic][0],
                "page": _TITLES_AND_PAGES[item.topic][1],
                "result": item.result.value,
                "message": item.message + (f". Run this on {item.node}" if item.node else ""),
                "command": item.command,
                "offers": await _list_offers(cluster, item),
            }
            for item in (await cluster.status()).checklist
        ],
    }


async def read_failover(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return what the loss of each node would stop, or a note on why that is unknown."""
    status = await cluster.status()
    if status.failover is not None:
        return build_failover_table(status.failover)._asdict()
    reasons = [row.message for row in status.checklist if row.topic is ChecklistTopic.FAILOVER]
    return FailoverTable([], [], [f"unknown: {reason}" for reason in reasons])._asdict()


async def _list_offers(cluster: Cluster, item: ChecklistItem) -> list[Offer]:
    """Return the actions that are equivalent to an item's command."""
    match item.command.split()[1:]:
        case ["join-token", "worker"]:
            return [Offer("Show join command", "join-command")]
        case ["ingress", "enable", *_]:
            return [await routers.offer_https(cluster)]
        case ["notify", "add", *_]:
            return [notifications.ADD]
        case ["notify", "test", name]:
            channels = (await cluster.notifications.status()).channels
            return [notifications.offer_test(row) for row in channels if row.id == name]
        case _:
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


READS = (
    Read("setup", "Control/GetNotifications", read_checklist),
    Read("failover", "Control/GetClusterStatus", read_failover),
)
CHANGES = (Change("join-command", "Identity/GetJoinToken", show_join_command, role=UserRole.ADMIN),)
