"""The settings with which a container joins the namespaces of other containers.

A dependent uses the engine's `container:ID` modes, as in Compose, so it also gets its owner's
hostname, /etc/hosts, /etc/resolv.conf and /dev/shm. Engines need the owner's container for that.
Until the owner is healthy, the dependent is therefore created in isolation, which pulls its image
and verifies its settings. That container is never started, only replaced.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

from skep.domain.base import replace
from skep.domain.groups import namespace_owners, owner_in
from skep.domain.spec.container import ContainerSpec
from skep.errors import Rejected
from skep.worker.engine.docker.core.records import ContainerRecord

CONTAINER_PREFIX = "container:"


@dataclass(frozen=True)
class NamespaceOwners:
    """The containers whose namespaces a container joins. All are None in isolation."""

    network: ContainerRecord | None = None
    pid: ContainerRecord | None = None
    ipc: ContainerRecord | None = None


def select_owners(container: ContainerSpec, bound: Iterable[ContainerRecord]) -> NamespaceOwners:
    """Return the owner of each namespace. Raises Rejected if only some of them are `bound`."""
    by_name = {record.service_name: record for record in bound}
    if by_name and (missing := [n for n in namespace_owners(container) if n not in by_name]):
        raise Rejected(f"cannot join the namespaces of {missing[0]}: it has no container")
    modes = container.network_mode, container.pid, container.ipc
    return NamespaceOwners(*(by_name.get(owner_in(mode)) for mode in modes))


def resolve_modes(container: ContainerSpec, owners: NamespaceOwners) -> ContainerSpec:
    """Return the settings with each `service:NAME` replaced by a container, or by isolation."""
    if owner_in(container.network_mode):
        # The owner's files apply, and engines reject these settings.
        container = replace(container, hostname="", domainname="", mac_address="", extra_hosts=())
        container = replace(container, dns=(), dns_search=(), dns_options=())
        container = replace(container, network_mode=_get_mode(owners.network) or "none")
        if owners.network is None:
            # They may name the owner's interfaces.
            sysctls = tuple(pair for pair in container.sysctls if not pair[0].startswith("net."))
            container = replace(container, sysctls=sysctls)
    if owner_in(container.pid):
        # The owner's PID 1 reaps orphans. Docker ignores `init` here, and Podman rejects it.
        container = replace(container, pid=_get_mode(owners.pid), init=False)
    if owner_in(container.ipc):
        container = replace(container, ipc=_get_mode(owners.ipc), shm_bytes=None)
    return container


def _get_mode(owner: ContainerRecord | None) -> str:
    return "" if owner is None else CONTAINER_PREFIX + owner.container_id
