"""Table columns for networks."""

from __future__ import annotations

import time

from skep.domain.base import SECOND_NS
from skep.domain.messages.control import NetworkView
from skep.listing.fields import Field, Fields
from skep.listing.objects import labels_text


def _status(view: NetworkView) -> str:
    network = view.network
    if network.is_removing:
        return "Removing"
    if network.vni is None:
        return f"Waiting: {network.message}" if network.message else "Waiting for addresses"
    flags = ["ingress"] if network.is_ingress else []
    flags += ["internal"] if network.spec.is_internal else []
    return f"Ready ({', '.join(flags)})" if flags else "Ready"


def _created(view: NetworkView) -> str:
    """Format the creation time as Docker does, such as "2026-01-31 08:00:00.25 +0000 UTC"."""
    whole_s, rest_ns = divmod(view.network.created_at_ns, SECOND_NS)
    fraction = f".{rest_ns:09}".rstrip("0").rstrip(".")
    return f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(whole_s))}{fraction} +0000 UTC"


# `subnet` is empty and `vxlan_id` is null until the managers allocate them.
FIELDS: Fields[NetworkView] = (
    Field("id", "ID", lambda view: view.network.id),
    Field("name", "NAME", lambda view: view.network.name),
    Field("driver", "DRIVER", lambda view: view.network.spec.driver),
    Field("subnet", "SUBNET", lambda view: ", ".join(view.network.subnets)),
    Field("services", "SERVICES", lambda view: len(view.services)),
    Field("tasks", "TASKS", lambda view: view.tasks),
    Field("", "STATUS", _status),
    Field("", "SCOPE", lambda view: "swarm", is_hidden=True),
    Field(
        "internal",
        "INTERNAL",
        lambda v: v.network.spec.is_internal,
        lambda x: str(x).lower(),
        is_hidden=True,
    ),
    Field("", "IPV4", lambda view: "true", is_hidden=True),
    Field("", "IPV6", lambda view: "false", is_hidden=True),
    Field("", "CREATED AT", _created, is_hidden=True),
    Field("", "LABELS", lambda view: labels_text(view.network.spec.labels), is_hidden=True),
    Field("labels", "", lambda view: dict(view.network.spec.labels)),
    Field("vxlan_id", "", lambda view: view.network.vni),
    Field("ingress", "", lambda view: view.network.is_ingress),
    Field("removing", "", lambda view: view.network.is_removing),
    Field("message", "", lambda view: view.network.message),
)
