"""The steps that make a new cluster ready for production, computed from its state."""

from __future__ import annotations

import enum
from typing import NamedTuple

from skep.client.cluster import Cluster
from skep.client.routers import find_namesake
from skep.domain import ingress
from skep.domain.base import lookup
from skep.domain.rows.notifications import HEARTBEAT


class StepKind(enum.Enum):
    """What a step sets up."""

    NODES = "nodes"
    HTTPS = "https"
    BACKUPS = "backups"
    NOTIFICATIONS = "notifications"


class SetupStep(NamedTuple):
    """One step, and whether the cluster still needs it."""

    kind: StepKind
    title: str
    problem: str = ""
    """What is missing and why that matters, or "" if the step is done."""
    command: str = ""
    """The command with which to start, if the step is not done."""


async def list_setup_steps(cluster: Cluster) -> tuple[SetupStep, ...]:
    """Return all steps in the recommended order, including the completed steps.

    Raises:
        PermissionDenied: The caller is not an admin.
    """
    return (
        SetupStep(StepKind.NODES, "Add a second node", *await _check_nodes(cluster)),
        SetupStep(StepKind.HTTPS, "Enable HTTPS", *await _check_https(cluster)),
        SetupStep(StepKind.BACKUPS, "Set up backups", *await _check_backups(cluster)),
        SetupStep(StepKind.NOTIFICATIONS, "Set up notifications", *await _check_channels(cluster)),
    )


_DONE = ("", "")


async def _check_nodes(cluster: Cluster) -> tuple[str, str]:
    if sum(node.runs_tasks for node in await cluster.nodes.list()) > 1:
        return _DONE
    return "with one node, tasks have nowhere to move if it fails", "skep join-token worker"


async def _check_https(cluster: Cluster) -> tuple[str, str]:
    router, command = await find_namesake(cluster), "skep ingress enable --certificates letsencrypt"
    if router is None or not ingress.is_router(router.spec):
        return "host names are not served until the ingress router is enabled", command
    if lookup(router.spec.labels, ingress.ACME_SERVER) or any(
        lookup(secret.labels, ingress.HOST) and lookup(secret.labels, ingress.NEXT_NS) is None
        for secret in await cluster.secrets.list()
    ):
        return _DONE
    return "the ingress router has no certificates, and does not request any", command


async def _check_backups(cluster: Cluster) -> tuple[str, str]:
    view = await cluster.backup_policy.get()
    if view.policy is None:
        problem = "no policy backs up all volumes and the cluster's database"
        return problem, "skep backup policy --schedule '0 3 * * *'"
    if not view.is_key_saved:
        return "nobody has confirmed that the recovery key is saved outside the cluster", "skep ui"
    return _DONE


async def _check_channels(cluster: Cluster) -> tuple[str, str]:
    channels = [c for c in (await cluster.notifications.status()).channels if c.kind != HEARTBEAT]
    if not channels:
        return "nobody is notified when something fails", "skep notify add URL"
    if all(channel.delivered_at_ns is None for channel in channels):
        return "no channel has received a message yet", "skep notify test"
    return _DONE
