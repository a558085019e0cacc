"""Finds the paths in a project directory that are on a node and already hold data.

This is the case when a user deploys from the server on which Compose ran the application. A path
counts only if the client and the node see the same file, not merely the same name.
"""

from __future__ import annotations

from skep.domain.base import NodeId, lookup
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import HostPathState
from skep.domain.project import display
from skep.domain.rows.nodes import BOOT_ATTRIBUTE, Node, has_engine
from skep.domain.spec.service import DOCKER
from skep.domain.storage import normalize_path
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_mounts import find_undecided


def find_in_place(
    view: View, request: DeployStackRequest, survey: PathSurvey
) -> dict[str, frozenset[NodeId]]:
    """Return the new project paths to use in place, with the nodes that they are on.

    Read-only content is shipped if possible, so that its service can run on any node. Previews
    never use a path in place, because they must not write to the data of another stack.

    Raises:
        CallError: The client runs on a node that did not respond, so a copy of live data might be
            deployed.
    """
    if not survey.is_allowed or request.preview is not None or request.lifetime_ns is not None:
        return {}
    local_paths = {local.path: local for local in request.spec.local_paths}
    homes = {}
    for mount in find_undecided(view, request.spec):
        local = None if mount.project is None else local_paths.get(mount.project.path)
        if local is None or not local.identity or (mount.is_read_only and not local.problem):
            continue
        nodes = [node for node in view.all(Node) if has_engine(node, DOCKER)]
        statuses = {node.id: survey.status(node.id, normalize_path(mount.source)) for node in nodes}
        same = {
            id_: status for id_, status in statuses.items() if status.identity == local.identity
        }
        if any(status.state is HostPathState.CONTENT for status in same.values()):
            homes[mount.source] = frozenset(same)
        for node in () if same else nodes:
            boot_id = lookup(node.description.attributes, BOOT_ATTRIBUTE)
            is_client = boot_id == local.identity.partition(":")[0]
            if is_client and statuses[node.id].state is HostPathState.UNKNOWN:
                raise failed_precondition(
                    f"{display(local.path)} may hold data on node {node.name}, which did not "
                    "report on it; make sure that the node is ready, and try again"
                )
    return homes


def describe_copies(view: View, request: DeployStackRequest, survey: PathSurvey) -> list[str]:
    """Return a warning for each path that is copied only because the caller is not an admin.

    This relies on the client's own description of its files, so it reveals nothing about a node's.
    """
    if survey.is_allowed or request.preview is not None or request.lifetime_ns is not None:
        return []
    mounts = find_undecided(view, request.spec)
    written = {mount.project.path for mount in mounts if mount.project and not mount.is_read_only}
    nodes = view.all(Node) if written else ()
    boot_ids = {lookup(node.description.attributes, BOOT_ATTRIBUTE) for node in nodes}
    return [
        f"warning: {display(local.path)} is copied to a volume, because only admins can use a "
        "directory on a node in place; later changes to either copy do not affect the other"
        for local in request.spec.local_paths
        if local.path in written and local.identity and local.identity.partition(":")[0] in boot_ids
    ]
