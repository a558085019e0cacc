"""Services as Docker shows them."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from skep.domain.rows.objects import Network, Revision, Service, Vip, revision_id
from skep.domain.rows.updates import UpdateStatus
from skep.domain.spec.jobs import JobStatus
from skep.domain.spec.service import EndpointMode, Port, PortMode
from skep.listing.docker import (
    job_status,
    metadata,
    port_objects,
    task_counts,
    update_status,
    virtual_ip,
)
from skep.manager.dockerapi.core.networks import has_own_addresses, with_mask
from skep.manager.dockerapi.core.specs import docker_spec, network_ids, present_spec
from skep.manager.resources.core.status import service_view
from skep.manager.services.revisions import stack_name
from skep.manager.store.core.tables import View


def service_object(view: View, service: Service, *, has_defaults: bool = False) -> dict[str, Any]:
    """A service as Docker shows it, with defaults if the client asks for them. It depends on what
    `service_key` gives."""
    stack = stack_name(view, service)
    newest = present_spec(view, service)
    found = {
        **metadata(service, index=spec_index(view, service)),
        "Spec": docker_spec(view, newest, stack, has_defaults=has_defaults).service,
        "Endpoint": _endpoint(view, service),
    }
    before = _previous(view, service)
    if before is not None:
        found["PreviousSpec"] = docker_spec(view, before.spec, stack).service
    if service.update is not None and not _is_past(view, service, service.update):
        found["UpdateStatus"] = update_status(service.update)
    if service.spec.mode.is_job:
        found["JobStatus"] = job_status(service.job or JobStatus())
    return found


def service_key(view: View, service: Service) -> Hashable:
    """Everything that `service_object` depends on: the row of the service, whether the spec before
    is still kept, the networks of both specs and of its addresses, the nodes' data plane, and the
    name of its stack."""
    before = _previous(view, service)
    return (
        service.version,
        network_ids(view, service.spec),
        None if before is None else network_ids(view, before.spec),
        tuple(_subnets(view, vip) for vip in service.vips),
        has_own_addresses(view),
        stack_name(view, service),
    )


def spec_index(view: View, service: Service) -> int:
    """The `Version.Index` of a service: the commit that wrote its newest spec.

    Clients send it back with an update. It doesn't move while tasks are being replaced, so that
    their updates aren't refused for that.
    """
    newest = view.get(Revision, revision_id(service.id, service.revision))
    return service.version if newest is None else newest.version


def service_status(view: View, service: Service) -> dict[str, int]:
    """How many tasks run and should run, as `?status=true` asks for. It depends on more than the
    row of the service, so it isn't part of the object that is kept."""
    status = service_view(view, service)
    completed = status.completed if service.spec.mode.is_job else 0
    return task_counts(running=status.running, desired=status.desired, completed=completed)


def host_ports(service: Service) -> tuple[Port, ...]:
    """The ports that are published on the nodes that run a task."""
    return tuple(port for port in service.shown_ports if port.mode is PortMode.HOST)


def _previous(view: View, service: Service) -> Revision | None:
    number = service.previous_revision
    return None if number is None else view.get(Revision, revision_id(service.id, number))


def _endpoint(view: View, service: Service) -> dict[str, Any]:
    spec = service.spec
    asked: dict[str, Any] = {"Mode": spec.endpoint_mode.value}
    if spec.ports:
        asked["Ports"] = port_objects(spec.ports)
    found: dict[str, Any] = {"Spec": asked}
    # Numbers that the client has chosen are there before the allocator has confirmed them.
    if service.shown_ports:
        found["Ports"] = port_objects(service.shown_ports)
    # In the relay plane each node has an address of its own for a service.
    if service.vips and spec.endpoint_mode is EndpointMode.VIP and has_own_addresses(view):
        found["VirtualIPs"] = [
            virtual_ip(vip.network_id, with_mask(vip.address, view.get(Network, vip.network_id)))
            for vip in service.vips
        ]
    return found


def _subnets(view: View, vip: Vip) -> tuple[str, ...]:
    network = view.get(Network, vip.network_id)
    return () if network is None else network.subnets


def _is_past(view: View, service: Service, status: UpdateStatus) -> bool:
    """Whether a successful update was followed by another change, such as of the number of
    replicas. Clients would take its message for that change's result."""
    newest = view.get(Revision, revision_id(service.id, service.revision))
    is_over = status.ended_ns is not None and not status.state.is_paused
    return is_over and newest is not None and newest.created_ns > (status.ended_ns or 0)
