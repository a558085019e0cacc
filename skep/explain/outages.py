"""Describes the unavailable components of nodes, in the same words everywhere."""

from __future__ import annotations

from skep.domain.rows.nodes import Node
from skep.domain.rows.outages import AGENT, NETPROXY, NodeOutage
from skep.domain.spec.service import DOCKER

_SUBJECTS = {DOCKER: "the Docker engine", NETPROXY: "netproxy", AGENT: "the agent"}
_LABELS = {DOCKER: "engine unavailable", NETPROXY: "netproxy unavailable", AGENT: "agent stalled"}
_ADVICE = {
    DOCKER: "start or restart Docker or Podman on that node",
    NETPROXY: "start or restart the skep-netproxy service on that node",
    AGENT: "check that node's disk, and the log of its skep-agent service",
}


def name_component(component: str) -> str:
    """Return a component's name for use in a sentence, such as "the Docker engine"."""
    return _SUBJECTS.get(component, f"the {component} engine")


def describe_outage(outage: NodeOutage, node_name: str = "") -> str:
    """Return what is unavailable and why. Without `node_name`, the node is not mentioned."""
    location = f" on node {node_name}" if node_name else ""
    state = "stalled" if outage.component == AGENT else "unavailable"
    return f"{name_component(outage.component)}{location} is {state} ({outage.reason})"


def advise(component: str) -> str:
    """Return how to end a component's outage."""
    return _ADVICE.get(component, "check that node")


def describe_node(node: Node) -> tuple[str, ...]:
    """Return one sentence, with a remedy, for each current outage of a node."""
    return tuple(
        f"{describe_outage(outage)}; {advise(outage.component)}" for outage in node.current_outages
    )


def summarize_node(node: Node) -> str:
    """Return a few words for each current outage of a node, or "" if it has none."""
    labels = (_LABELS.get(outage.component, _LABELS[DOCKER]) for outage in node.current_outages)
    return ", ".join(labels)
