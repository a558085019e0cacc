"""On-demand reads for detail pages, which need data beyond the live state."""

from __future__ import annotations

from skep.client import Cluster
from skep.domain.messages.history import HistoryScope
from skep.domain.rows.users import UserRole
from skep.explain import diagnosis
from skep.explain.series import has_other_protocols
from skep.ui import backfill, operations, output, rotation
from skep.ui.calls import BadRequest, Params, Read, optional_int, require_str
from skep.ui.offers import Offer

# Larger configs are truncated for display.
MAX_CONTENT_BYTES = 64 * 1024


async def network(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return a network's services and whether every node has applied the desired state."""
    view = await cluster.networks.get(require_str(params, "ref"))
    response = await cluster.networks.diagnose()
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    report = diagnosis.build_report(response, names, response.version)
    nodes = [
        {
            "node": node_report.node,
            "plane": node_report.plane,
            "status": diagnosis.status(node_report, response.version),
            "details": node_report.details,
        }
        for node_report in report.nodes
    ]
    return {
        "services": view.services,
        "tasks": view.tasks,
        "is_healthy": report.is_healthy,
        "nodes": nodes,
        "details": diagnosis.details(report),
    }


async def file(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return a config or secret and the services that use it. Secret data is never included."""
    if params.get("is_secret"):
        secret = await cluster.secrets.get(require_str(params, "ref"))
        removal = Offer(
            "Remove", "remove-file", {"ref": secret.name, "is_secret": True}, stack=secret.stack
        )
        return {
            "services": secret.services,
            "labels": dict(secret.labels),
            "offers": [*rotation.list_offers(secret), *([] if secret.services else [removal])],
        }
    view = await cluster.configs.get(require_str(params, "ref"))
    data, spec = view.config.spec.data, view.config.spec
    removal = Offer("Remove", "remove-file", {"ref": spec.name}, stack=view.config.stack)
    return {
        "offers": [] if view.services else [removal],
        "services": view.services,
        "labels": dict(spec.labels),
        "content": data[:MAX_CONTENT_BYTES].decode(errors="replace"),
        "size": len(data),
    }


async def history(cluster: Cluster, params: Params) -> dict[str, object]:
    """Return time series and annotations for one kind of object.

    The optional `ref` and `measures` parameters select a single object and specific metrics.
    """
    try:
        kind = HistoryScope(require_str(params, "of"))
    except ValueError:
        raise BadRequest(f"unknown history type {require_str(params, 'of')[:20]!r}") from None
    names = (require_str(params, "ref"),) if params.get("ref") else ()
    since_s, step_s = optional_int(params, "since") or 3600, optional_int(params, "step") or 60
    response = await cluster.history.get(kind, *names, since_s=since_s, step_s=step_s)
    measures = str(params.get("measures", "")).split(",")
    series_by_name: dict[str, dict[str, tuple[float, ...]]] = {}
    is_redundant = kind is HistoryScope.PROTOCOLS and not has_other_protocols(response.series)
    for series in () if is_redundant else response.series:
        if measures == [""] or series.measure in measures:
            series_by_name.setdefault(series.name, {})[series.measure] = series.points
    # NaN points are encoded as null in JSON.
    return {
        "first": response.first_at_s,
        "step": response.step_s,
        "series": series_by_name,
        "annotations": response.annotations,
    }


async def offer_on_page(cluster: Cluster, params: Params) -> list[Offer]:
    """Return the offers of a page that takes all of its other data from the live state."""
    rebalance = {"kind": "rebalance"}
    return {
        "nodes": [
            Offer("Rebalance", "start-operation", rebalance),
            Offer("Automatic rebalancing", "schedule-operation", rebalance),
        ],
        "stacks": [
            Offer("Deploy a stack file", "deploy", href="/deploy"),
            Offer("Follow a repository", "follow"),
        ],
        "files": [
            Offer("Create a config", "create-file", stack=""),
            Offer("Create a secret", "create-file", {"is_secret": True}, stack=""),
        ],
    }.get(require_str(params, "page"), [])


async def list_log_sources(cluster: Cluster, params: Params) -> list[dict[str, str]]:
    """Return the stacks, and the services outside them, whose logs the user may read."""
    sources = [
        {"kind": "stack", "name": row.name}
        for row in await cluster.stacks.list()
        if (await cluster.users.permissions(stack=row.name)).can_read_logs
    ]
    if (await cluster.users.permissions(stack="")).can_read_logs:
        rows = (view.service for view in await cluster.services.list())
        sources += [{"kind": "service", "name": row.name} for row in rows if row.stack_id is None]
    return sorted(sources, key=lambda source: source["name"])


async def check_access(cluster: Cluster, params: Params) -> dict[str, str]:
    """Return why the user may not use the deploy page or the terminal of `ref`, if there is a
    reason. These pages consist of a control, and can be opened by their address.
    """
    ref, role = str(params.get("ref") or ""), params["role"]
    if role is UserRole.ADMIN:
        return {}
    if params.get("page") == "terminal":
        task = await cluster.tasks.get(ref)
        allowed = await cluster.users.permissions(service=task.service_id)
        if task.revision in allowed.exec_revisions:
            return {}
        return {"problem": allowed.denial_reason or "only admins can run commands in this task"}
    if ref or role is UserRole.VIEWER:
        return {"problem": (await cluster.users.permissions(stack=ref)).denial_reason}
    return {}


READS = (
    Read("access", "Control/GetCluster", check_access),
    Read("log-sources", "Control/ListStacks", list_log_sources),
    Read("offers", "Control/GetCluster", offer_on_page),
    Read("history", "Control/GetHistory", history),
    Read("lines", "Control/ReadLogs", output.read_context),
    Read("past", "Control/Watch", backfill.read_steps),
    Read("network", "Control/DiagnoseNetwork", network),
    Read("file", "Control/GetConfig", file),
    Read("operations", "Control/ListOperations", operations.operations),
)
