"""Table columns for nodes."""

from __future__ import annotations

from collections.abc import Collection

from skep.domain.base import lookup
from skep.domain.messages.managers import ListManagersResponse
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE, Node, NodeRole, NodeState
from skep.explain import datapaths, outages
from skep.listing.fields import Field, Fields


def _severity(node: Node) -> str:
    if node.is_rebooting:
        return ""
    if node.is_unresponsive or node.is_ahead or node.current_outages:
        return "bad"
    return {NodeState.READY: "good", NodeState.DOWN: "bad"}.get(node.state, "")


def _status(node: Node) -> str:
    is_ready = node.status == NodeState.READY.value
    return ((is_ready and outages.summarize_node(node)) or node.status).capitalize()


def duplicate_warning(node: Node) -> str:
    """Return the duplicate-node warning, including the commands to resolve it."""
    labels = ", ".join(duplicate.label for duplicate in node.duplicates)
    return (
        f"skep: warning: {node.name}: duplicate locked out: {labels}. Shut the duplicate down and "
        f"run 'skep node resolve-duplicate --keep original {node.name}', or make it the node with "
        f"'skep node resolve-duplicate --keep duplicate {node.name}'"
    )


def fields(
    managers: ListManagersResponse,
    manager_address: str = "",
    outdated: Collection[str] | None = None,
    *,
    show_duplicates: bool = False,
    show_paths: bool = False,
) -> Fields[Node]:
    """Return the fields of the node list. `reachable` is null for workers.

    Args:
        managers: Status of the managers.
        manager_address: Address of the manager that served the request. Only used by templates.
        outdated: Names of the nodes without a certificate from the latest root CA, or None if
            unknown. Only used by templates.
        show_duplicates: Whether tables get a column with the addresses of duplicate nodes.
        show_paths: Whether tables get a column with the state of the data paths.
    """
    reachable = {view.node_id for view in managers.managers if view.is_reachable}
    serving = {
        view.node_id for view in managers.managers if view.control_address == manager_address
    }
    releases = {view.node_id: view.metrics.release for view in managers.managers if view.metrics}

    def is_leader(node: Node) -> bool:
        return node.role is NodeRole.MANAGER and node.id == managers.leader_id

    def is_reachable(node: Node) -> bool | None:
        return node.id in reachable if node.role is NodeRole.MANAGER else None

    def manager_status(node: Node) -> str:
        if is_leader(node):
            return "Leader"
        return {None: "", True: "Reachable", False: "Unreachable"}[is_reachable(node)]

    def address(node: Node) -> str:
        return node.description.address or node.control_address.rpartition(":")[0]

    def engine(node: Node) -> str:
        """Return Skep's version as the engine version, as the Docker API does."""
        release = lookup(node.description.attributes, RELEASE_ATTRIBUTE) or releases.get(node.id)
        return f"skep {release}" if release else ""

    def tls_status(node: Node) -> str:
        if outdated is None:
            return "Unknown"
        return "Needs Rotation" if node.name in outdated else "Ready"

    return (
        Field("id", "ID", lambda node: node.id),
        Field("name", "NAME", lambda node: node.name),
        Field("", "HOSTNAME", lambda node: node.name, is_hidden=True),
        Field("address", "ADDRESS", address),
        Field("role", "ROLE", lambda node: node.role.value),
        Field("status", "", lambda node: node.status),
        Field("", "STATUS", _status, severity=_severity),
        Field("availability", "AVAILABILITY", lambda node: node.availability.value, str.capitalize),
        Field("", "MANAGER STATUS", manager_status),
        Field(
            "duplicates",
            "DUPLICATES",
            lambda node: [duplicate.machine.address for duplicate in node.duplicates],
            ", ".join,
            is_hidden=not show_duplicates,
        ),
        Field(
            "data_path",
            "DATA PATH",
            datapaths.summarize_node,
            str.capitalize,
            severity=lambda node: "bad" if node.current_path_faults else "",
            is_hidden=not show_paths,
        ),
        Field("path_problems", "", lambda node: list(datapaths.describe_node(node))),
        Field("outages", "", lambda node: list(outages.describe_node(node))),
        Field("", "SELF", lambda node: str(node.id in serving).lower(), is_hidden=True),
        Field("", "ENGINE VERSION", engine, is_hidden=True),
        Field("", "TLS STATUS", tls_status, is_hidden=True),
        Field("leader", "", is_leader),
        Field("reachable", "", is_reachable),
        Field("labels", "", lambda node: dict(node.labels)),
        Field("message", "", lambda node: node.message),
    )
