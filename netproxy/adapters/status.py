"""Tells `skep init`, `skep join` and load balancers whether netproxy works, or why it exited."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

from skep.api import codec
from skep.domain.messages.attach import EXIT_REASON_FILE, GetStatusRequest, GetStatusResponse
from skep.domain.messages.netproxy_errors import ErrorScope
from skep.netproxy.endpoint_watcher.actor import Progress
from skep.netproxy.network.calls import SERVICE
from skep.netproxy.network.node import NodeNetwork
from skep.netproxy.readiness.core import NodeFacts, Readiness, decide
from skep.runtime.env import Service


def describe_status(progress: Progress, *, has_ingress_address: bool) -> GetStatusResponse:
    """Return whether the node is attached to the ingress network, and its remaining problems."""
    problems = tuple(map(str, progress.errors))
    # Problems with one service, or with the host's firewall, leave the node usable.
    blockers = [
        str(error) for error in progress.errors if error.scope is ErrorScope.INGRESS_NETWORK
    ]
    if not progress.is_connected:
        blockers.append("it cannot connect to a manager")
    elif not progress.applied_version:
        blockers = [*problems, "it has not received the cluster's state"]
    elif not has_ingress_address:
        blockers.append("the node has no address on the ingress network")
    return GetStatusResponse(waiting_for=next(iter(blockers), ""), problems=problems)


def find_readiness(
    now: float, progress: Progress, network: NodeNetwork, is_router_serving: bool
) -> Readiness:
    """Return whether the node should receive traffic from outside the cluster."""
    facts = NodeFacts(
        entry=network.own_entry if progress.applied_version else None,
        leader_silence_s=now - progress.leader_heard_at,
        are_peers_silent=network.paths.are_all_silent,
        is_router_serving=is_router_serving,
    )
    return decide(facts)


def add_status_handler(calls: Service, progress: Progress, network: NodeNetwork) -> Service:
    """Return `calls` with a GetStatus handler."""

    async def handle(data: bytes) -> bytes:
        codec.decode(GetStatusRequest, data)
        return codec.encode(
            describe_status(progress, has_ingress_address=network.has_ingress_address)
        )

    return Service({**calls.calls, f"{SERVICE}/GetStatus": handle}, calls.streams)


@contextlib.contextmanager
def recording_exit_reason(state_dir: str) -> Iterator[None]:
    """Save the message of an error that ends the process, since logs may be anywhere."""
    try:
        yield
    except Exception as error:
        with contextlib.suppress(OSError):
            (Path(state_dir) / EXIT_REASON_FILE).write_text(str(error) or repr(error))
        raise
