"""Compares each node's network state with the managers' state, for `skep network doctor`."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from skep.domain.messages.control import DiagnoseNetworkResponse
from skep.explain.text import pluralize


class NodeReport(msgspec.Struct, frozen=True, kw_only=True):
    """The report from one node's netproxy. `unresponsive_reason` is set if it did not respond."""

    node: str
    plane: str = ""
    held_version: int | None = None
    applied_version: int | None = None
    problems: tuple[str, ...] = ()
    differences: tuple[str, ...] = ()
    details: tuple[str, ...] = ()
    unresponsive_reason: str = ""
    paths: tuple[str, ...] = ()
    """Descriptions of the node's failed data paths."""
    warnings: tuple[str, ...] = ()


class Report(msgspec.Struct, frozen=True, kw_only=True):
    """The reports from all nodes.

    `version` is the managers' version, and `differences` lists mismatches between nodes and
    managers.
    """

    version: int
    is_healthy: bool
    nodes: tuple[NodeReport, ...]
    differences: tuple[str, ...]


def build_report(
    response: DiagnoseNetworkResponse, names: Mapping[str, str], version: int
) -> Report:
    """Build the report for all nodes, which are expected to have applied `version`.

    On a retry, pass the version from the earlier response.
    """
    nodes = [
        NodeReport(
            node=names.get(entry.node_id, entry.node_id),
            plane=entry.plane,
            held_version=entry.held_version,
            applied_version=entry.applied_version,
            problems=entry.problems,
            differences=entry.differences,
            details=entry.details,
            paths=entry.paths.problems,
            warnings=entry.warnings,
        )
        for entry in response.diagnoses
    ]
    nodes += [
        NodeReport(node=name, unresponsive_reason=reason or "no response")
        for name, reason in response.unresponsive
    ]
    nodes.sort(key=lambda entry: entry.node)
    is_healthy = not response.differences and not any(_problems(entry, version) for entry in nodes)
    return Report(
        version=response.version,
        is_healthy=is_healthy,
        nodes=tuple(nodes),
        differences=response.differences,
    )


def is_behind(response: DiagnoseNetworkResponse, version: int) -> bool:
    """Return whether any node has not yet applied `version`."""
    return any(entry.applied_version < version for entry in response.diagnoses)


def _problems(node: NodeReport, version: int) -> list[str]:
    if node.unresponsive_reason:
        return ["no response"]
    problems = []
    if node.applied_version is not None and node.applied_version < version:
        problems.append(f"behind by {version - node.applied_version}")
    if node.problems:
        problems.append(pluralize(len(node.problems), "problem"))
    if node.paths:
        problems.append("failed or lossy data paths")
    if node.differences:
        problems.append(pluralize(len(node.differences), "difference"))
    return problems


def status(node: NodeReport, version: int) -> str:
    """Return a node's short status, such as "in sync"."""
    return ", ".join(_problems(node, version)) or "in sync"


def versions(node: NodeReport, version: int) -> str:
    """Format a node's applied version, and its received version if that is newer."""
    if node.applied_version is None or node.held_version is None:
        return "-"
    received = (
        "" if node.held_version == node.applied_version else f" (received {node.held_version})"
    )
    return f"{node.applied_version} of {version}{received}"


def details(network_report: Report) -> list[str]:
    """Return one line for each problem in a report."""
    lines = []
    for node in network_report.nodes:
        lines += (
            [f"{node.node}: no response: {node.unresponsive_reason}"]
            if node.unresponsive_reason
            else []
        )
        lines += [f"{node.node}: failed to apply: {text}" for text in node.problems]
        lines += [f"{node.node}: {text}" for text in node.paths]
        lines += [f"{node.node}: mismatch: {text}" for text in node.differences]
        lines += [f"{node.node}: warning: {text}" for text in node.warnings]
    return [*lines, *(f"mismatch: {text}" for text in network_report.differences)]


def summary(network_report: Report, version: int) -> str:
    """Summarize how many nodes are out of sync."""
    if cut_off := [node for node in network_report.nodes if node.paths]:
        total = pluralize(len(network_report.nodes), "node")
        return f"{len(cut_off)} of {total} cannot reach all other nodes reliably"
    out_of_sync = [node for node in network_report.nodes if _problems(node, version)]
    if not out_of_sync:
        return f"the managers and {pluralize(len(network_report.nodes), 'node')} are out of sync"
    return (
        f"{len(out_of_sync)} of {pluralize(len(network_report.nodes), 'node')} out of sync with "
        "the managers"
    )
