"""Services in Docker's format."""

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
from skep.manager.api.dockerapi.core.networks import has_routable_addresses, with_prefix_length
from skep.manager.api.dockerapi.core.specs import current_spec, docker_spec, network_ids
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.resources.core.status import service_view


def service_object(
    view: View, service: Service, *, insert_defaults: bool = False
) -> dict[str, Any]:
    """Return a service in Docker's format. `service_key` is its cache key."""
    stack = stack_name(view, service)
    latest = current_spec(view, service)
    result = {
        **metadata(service, index=spec_index(view, service)),
        "Spec": docker_spec(view, latest, stack, insert_defaults=insert_defaults).service,
        "Endpoint": _endpoint(view, service),
    }
    previous = _previous(view, service)
    if previous is not None:
        result["PreviousSpec"] = docker_spec(view, previous.spec, stack).service
    if service.update is not None and not _is_superseded(view, service, service.update):
        result["UpdateStatus"] = update_status(service.update, service.budget_wait)
    if service.spec.mode.is_job:
        result["JobStatus"] = job_status(service.job or JobStatus())
    return result


def service_key(view: View, service: Service) -> Hashable:
    """Return the cache key for `service_object`.

    It covers the service row, whether the previous spec is retained, the networks of both specs and
    of the virtual IPs, the data plane, and the stack name.
    """
    previous = _previous(view, service)
    return (
        service.version,
        network_ids(view, service.spec),
        None if previous is None else network_ids(view, previous.spec),
        tuple(_subnets(view, vip) for vip in service.vips),
        has_routable_addresses(view),
        stack_name(view, service),
    )


def spec_index(view: View, service: Service) -> int:
    """Return a service's `Version.Index`: the commit that wrote its latest spec.

    Clients send it back with an update. It does not change while tasks are being replaced, so a
    rollout does not cause version conflicts.
    """
    latest = view.get(Revision, revision_id(service.id, service.revision))
    return service.version if latest is None else latest.version


def service_status(view: View, service: Service) -> dict[str, int]:
    """Return the running and desired task counts for `?status=true`.

    They depend on more than the service row, so they are not part of the cached object.
    """
    status = service_view(view, service)
    completed = status.completed if service.spec.mode.is_job else 0
    return task_counts(running=status.running, desired=status.desired, completed=completed)


def host_ports(service: Service) -> tuple[Port, ...]:
    """Return the ports that are published in host mode."""
    return tuple(port for port in service.effective_ports if port.mode is PortMode.HOST)


def _previous(view: View, service: Service) -> Revision | None:
    number = service.previous_revision
    return None if number is None else view.get(Revision, revision_id(service.id, number))


def _endpoint(view: View, service: Service) -> dict[str, Any]:
    spec = service.spec
    endpoint_spec: dict[str, Any] = {"Mode": spec.endpoint_mode.value}
    if spec.ports:
        endpoint_spec["Ports"] = port_objects(spec.ports)
    endpoint: dict[str, Any] = {"Spec": endpoint_spec}
    # Explicitly requested ports are reported even before the allocator confirms them.
    if service.effective_ports:
        endpoint["Ports"] = port_objects(service.effective_ports)
    # In the relay data plane, each node uses a different local address for a service.
    if service.vips and spec.endpoint_mode is EndpointMode.VIP and has_routable_addresses(view):
        endpoint["VirtualIPs"] = [
            virtual_ip(
                vip.network_id, with_prefix_length(vip.address, view.get(Network, vip.network_id))
            )
            for vip in service.vips
        ]
    return endpoint


def _subnets(view: View, vip: Vip) -> tuple[str, ...]:
    network = view.get(Network, vip.network_id)
    return () if network is None else network.subnets


def _is_superseded(view: View, service: Service, status: UpdateStatus) -> bool:
    """Return whether a successful update was followed by another change, such as scaling.

    Clients would mistake the update's message for the result of that change.
    """
    latest = view.get(Revision, revision_id(service.id, service.revision))
    is_finished = status.finished_at_ns is not None and not status.state.is_paused
    if not is_finished or latest is None:
        return False
    # The autoscaler also updates the revision, and must not hide a rollback.
    changed_at_ns = latest.updated_at_ns if status.is_superseded else latest.created_at_ns
    return changed_at_ns > (status.finished_at_ns or 0)
