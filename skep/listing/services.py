"""Table columns for services."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from skep.domain.messages.control import ServiceView
from skep.domain.rows.problems import Phase
from skep.domain.spec.imagename import without_digest
from skep.domain.spec.service import Port, PortMode, ProxyProtocol
from skep.explain import state
from skep.listing.fields import Field, Fields
from skep.listing.objects import to_json_value

_PORT_KEYS = (
    "published",
    "target",
    "protocol",
    "mode",
    "proxy_protocol",
    "accepts_proxy_protocol",
    "host_ip",
)


def port_rows(ports: Iterable[Port]) -> list[dict[str, Any]]:
    """Return ports as JSON rows. `published` is null until a port is allocated."""
    return [{key: to_json_value(port)[key] for key in _PORT_KEYS} for port in ports]


def ports_text(ports: Iterable[Port]) -> str:
    """Format ports as Docker does, such as "*:8080->80/tcp", followed by any special options."""
    return ", ".join(
        f"{port.host_ip or '*'}:{'?' if port.published is None else port.published}"
        f"->{port.target}/{port.protocol.value}{_port_options(port)}"
        for port in ports
    )


def _port_options(port: Port) -> str:
    options = ["host"] if port.mode is PortMode.HOST else []
    if port.proxy_protocol is not ProxyProtocol.NONE:
        options.append(f"PROXY {port.proxy_protocol.value}")
    if port.accepts_proxy_protocol:
        options.append("accepts PROXY")
    return f" ({', '.join(options)})" if options else ""


def _replicas(view: ServiceView) -> str:
    """Format running and desired tasks as Docker does, with the completed count for jobs."""
    total = None if view.phase is Phase.COMPLETED else _completions(view)
    suffix = "" if total is None else f" ({view.completed}/{total} completed)"
    return f"{state.count_text(view)}{suffix}"


def _completions(view: ServiceView) -> int | None:
    """Return a job's required completions as Docker counts them, or None for other services."""
    if view.service.job is None:
        return None
    is_counted = view.service.spec.mode.is_counted
    return view.service.spec.replicas if is_counted else view.desired + view.completed


def _run_state(view: ServiceView) -> str | None:
    """Return the state of a job's latest run."""
    run = view.service.latest_run
    return None if run is None else run.status


FIELDS: Fields[ServiceView] = (
    Field("id", "ID", lambda view: view.service.id),
    Field("name", "NAME", lambda view: view.service.name),
    Field("mode", "MODE", lambda view: view.service.spec.mode.value, lambda x: x.replace("-", " ")),
    Field("", "REPLICAS", _replicas),
    Field("image", "IMAGE", lambda view: without_digest(view.service.spec.task.run.image)),
    Field("", "PORTS", lambda view: ports_text(view.service.effective_ports)),
    Field(
        "",
        "STATUS",
        lambda view: state.status_line(view)[1],
        severity=lambda view: state.status_line(view)[0],
    ),
    Field("phase", "", lambda view: view.phase.value),
    Field("running", "", lambda view: view.running),
    Field("desired", "", lambda view: view.desired),
    Field("converged", "", lambda view: view.is_converged and not view.is_degraded),
    Field("failed", "", lambda view: view.phase is Phase.GAVE_UP),
    Field("rolled_back", "", lambda view: view.service.is_rolled_back),
    Field("removing", "", lambda view: view.service.is_removing),
    Field("ports", "", lambda view: port_rows(view.service.effective_ports)),
    Field("problems", "", lambda view: list(state.problems(view))),
    Field("update", "", lambda view: view.service.update and view.service.update.state.value),
    Field("update_message", "", lambda view: getattr(view.service.update, "message", "")),
    Field("run_state", "", _run_state),
    Field("completed", "", lambda view: view.completed),
    Field("completions", "", _completions),
)
