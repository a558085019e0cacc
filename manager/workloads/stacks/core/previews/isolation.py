"""Replaces the resources that a preview would share with production by private resources.

This is a convenience rather than a security boundary: `admission` rejects any remaining external
access. It runs on the manager because it depends on the allowances of the deployed production
stack.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import shlex

from skep.domain.base import Pairs, replace
from skep.domain.checks.service import check_stack
from skep.domain.messages.control import DeployStackRequest
from skep.domain.options.option import with_value
from skep.domain.options.values import DNS_NAME, NAME_LIMIT
from skep.domain.rows.objects import Network, Volume
from skep.domain.spec.preview import ALL, SCHEDULES
from skep.domain.spec.service import (
    PROCESS,
    NetworkSpec,
    NetworkUse,
    Resources,
    ServiceSpec,
    StackSpec,
)
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.storage import storage_of
from skep.manager.database.store.core.tables import View
from skep.manager.workloads.authorization.core.previews import labels
from skep.manager.workloads.authorization.core.previews.admission import describe_source
from skep.manager.workloads.authorization.core.previews.boundary import (
    RESERVATIONS,
    TIME_ZONE_FILES,
    Boundary,
)
from skep.manager.workloads.stacks.core.previews.lifecycle import check_request

_SLOT = "{{.Task.Slot}}"
# Managers cannot inspect a node's files, and a volume cannot replace a file such as nginx.conf.
_FILE_NAME = re.compile(r"[^/]\.[A-Za-z][A-Za-z0-9]{1,5}/*$")


def isolate(view: View, request: DeployStackRequest) -> tuple[DeployStackRequest, tuple[str, ...]]:
    """Return the request with an isolated spec, and a user-facing message for each change.

    A request that does not name a preview is returned unchanged.

    Raises:
        Rejected: The preview's name or allowances are invalid, or the isolated spec is invalid.
    """
    if request.preview is None:
        return request, ()
    check_request(request)
    services = tuple(replace(service, auto_update=None) for service in request.spec.services)
    notes = () if services == request.spec.services else ("x-auto-update is ignored",)
    spec = replace(request.spec, services=services, preview_allow=())
    boundary = Boundary(view, spec.name, request.preview)
    if boundary.allows(ALL):
        return replace(request, spec=spec), notes
    isolator = _Isolator(boundary, spec)
    services = tuple(map(isolator.isolate_service, spec.services))
    spec = replace(spec, services=services, networks=tuple(isolator.networks.values()))
    check_stack(spec)
    return replace(request, spec=spec), (*isolator.notes, *notes)


class _Isolator:
    """Rewrites the services of one stack, and collects the resulting networks and messages."""

    def __init__(self, boundary: Boundary, stack: StackSpec) -> None:
        self.networks = {network.name: network for network in stack.networks}
        self.notes: dict[str, None] = {}
        self._boundary = boundary
        self._declared_networks = frozenset(self.networks)
        self._definitions = labels.find_definitions(
            key for service in stack.services for key, _ in service.labels
        )
        # A service that only reads a replaced source must see what the preview writes there.
        self._replaced_sources = {
            _identify_source(mount)
            for service in stack.services
            for mount in service.task.run.mounts
            if self._should_replace(service, mount)
        }

    def isolate_service(self, spec: ServiceSpec) -> ServiceSpec:
        """Return a service spec with external resources made private where possible."""
        mounts = tuple(self._isolate_mount(spec, mount) for mount in spec.task.run.mounts)
        spec = with_value(spec, "task.run.mounts", mounts)
        spec = self._isolate_labels(self._isolate_hostname(self._isolate_networks(spec)))
        if spec.task.reservations != Resources() and not self._boundary.allows(RESERVATIONS):
            self._note("resource reservations are ignored", "keep them", RESERVATIONS)
            spec = with_value(spec, "task.reservations", Resources())
        if spec.is_scheduled and not self._boundary.allows(SCHEDULES):
            remedy = f"to enable it: skep job resume service/{spec.name}"
            self.notes[f"the schedule of {spec.name} starts paused; {remedy}"] = None
        if spec.task.engine == PROCESS:
            self.notes["tasks without a container share the node's files with production"] = None
        return spec

    def _note(self, change: str, alternative: str, allowance: str) -> None:
        self.notes[f"{change}; to {alternative}: --allow {shlex.quote(allowance)}"] = None

    def _is_external(self, network: str) -> bool:
        return network not in self._declared_networks and not self._boundary.owns_network(network)

    def _isolate_networks(self, spec: ServiceSpec) -> ServiceSpec:
        """Move the service's aliases to a private network, even if it may join the external one.

        A name such as `db` must keep resolving to the preview rather than to production.
        """
        uses: list[NetworkUse] = []
        for use in spec.task.networks:
            if not self._is_external(use.network):
                uses.append(use)
                continue
            private = self._add_private_network(use.network)
            uses.append(replace(use, network=private, address=""))
            allowance = f"network:{use.network}"
            if self._boundary.allows(allowance):
                aliases = (name for name in use.aliases if self._boundary.allows(f"alias:{name}"))
                uses.append(replace(use, aliases=tuple(aliases), address=""))
            else:
                change = f"the external network {use.network!r} is replaced by a private network"
                self._note(change, "reach the services on it", allowance)
        return with_value(spec, "task.networks", tuple(uses))

    def _add_private_network(self, external: str) -> str:
        name = f"{self._boundary.prefix}{external}"
        if len(name) > NAME_LIMIT or name in self._declared_networks:
            name = f"{self._boundary.prefix}{_hash(external)}"
        # Networks cannot be changed, so an existing replacement keeps its settings.
        view = self._boundary.view
        model = view.named(Network, name) or view.named(Network, external)
        self.networks[name] = NetworkSpec(
            name=name,
            is_internal=model is not None and model.spec.is_internal,
            is_encrypted=model is not None and model.spec.is_encrypted,
        )
        return name

    def _isolate_hostname(self, spec: ServiceSpec) -> ServiceSpec:
        """Restrict a hostname to the private networks. By default it resolves on all networks."""
        hostname, uses = spec.task.run.container.hostname, spec.task.networks
        private = [use for use in uses if use.network in self.networks]
        if len(private) == len(uses) or self._boundary.owns_hostname(hostname):
            return spec
        # A template cannot become an alias.
        if self._boundary.allows(f"alias:{hostname}") or not DNS_NAME.fullmatch(hostname):
            return spec
        renamed = f"{self._boundary.name}-{hostname}"
        self._note(f"the hostname {hostname} becomes {renamed}", "keep it", f"alias:{hostname}")
        # The jobs of `pre_start` inherit their service's hostname, but must not get its traffic.
        added = () if spec.mode.is_job else (hostname,)
        uses = tuple(
            replace(use, aliases=tuple(dict.fromkeys((*use.aliases, *added))))
            if use in private
            else use
            for use in uses
        )
        spec = with_value(spec, "task.networks", uses)
        return with_value(spec, "task.run.container.hostname", renamed)

    def _find_missing_allowance(self, spec: ServiceSpec, mount: Mount) -> str:
        allowance = self._boundary.find_mount_allowance(spec, mount)
        return "" if not allowance or self._boundary.allows(allowance) else allowance

    def _should_replace(self, spec: ServiceSpec, mount: Mount) -> bool:
        """Return whether to replace a mount with an empty volume. Only writable mounts qualify."""
        if mount.is_read_only or not self._find_missing_allowance(spec, mount):
            return False
        if mount.kind is not MountKind.BIND:
            return True
        is_storage = bool(storage_of(with_value(spec, "task.run.mounts", (mount,))))
        return is_storage and not _FILE_NAME.search(mount.target)

    def _isolate_mount(self, spec: ServiceSpec, mount: Mount) -> Mount:
        source = _identify_source(mount)
        allowance = self._boundary.find_mount_allowance(spec, mount)
        if allowance and mount.kind is MountKind.BIND and source in TIME_ZONE_FILES:
            return mount if self._boundary.allows(allowance) else replace(mount, is_read_only=True)
        if not allowance:
            return mount
        if source not in self._replaced_sources:
            is_read = mount.kind is MountKind.VOLUME and mount.is_read_only
            return replace(mount, is_no_copy=True) if is_read else mount
        volume = self._boundary.view.named(Volume, mount.source)
        is_shared = SHARED in (mount.driver, volume and volume.driver)
        change = f"{describe_source(mount, allowance)} is replaced by a volume that starts empty"
        if not mount.is_read_only:
            self._note(change, "share the data with production", allowance)
        return Mount(
            kind=MountKind.VOLUME,
            source=self._name_volume(f"{source}/{mount.subpath}" if mount.subpath else source),
            target=mount.target,
            is_read_only=mount.is_read_only,
            is_no_copy=mount.is_no_copy,
            driver=SHARED if is_shared else "",
        )

    def _name_volume(self, source: str) -> str:
        """Return the name of the volume that replaces `source`.

        The original name is never reused, because an engine may have that volume with its old
        options.
        """
        if not source:
            return ""
        stem = source.removeprefix(self._boundary.prefix).replace(_SLOT, "")
        stem = re.sub("[^A-Za-z0-9]+", "-", stem)[-40:].strip("-")
        slot = f"-{_SLOT}" if _SLOT in source else ""
        return f"{self._boundary.prefix}{stem}-{_hash(source)}{slot}"

    def _isolate_labels(self, spec: ServiceSpec) -> ServiceSpec:
        service_labels = labels.prefix_names(spec.labels, self._boundary.prefix, self._definitions)
        container = spec.task.run.container.labels
        service_labels = self._drop_labels(
            service_labels, [key for key, _ in service_labels if labels.is_unscoped(key)]
        )
        container = self._drop_labels(
            container, [key for key, _ in container if labels.is_traefik(key)]
        )
        return with_value(
            replace(spec, labels=service_labels), "task.run.container.labels", container
        )

    def _drop_labels(self, pairs: Pairs, keys: list[str]) -> Pairs:
        dropped = {key for key in keys if not self._boundary.allows(f"label:{key}")}
        if dropped:
            change = "Traefik labels on containers and for TCP or UDP routers are removed"
            self._note(change, "keep them", "label:*")
        return tuple(pair for pair in pairs if pair[0] not in dropped)


def _identify_source(mount: Mount) -> str:
    """Return a volume name or a normalized host path. Only paths start with a slash."""
    return posixpath.normpath(mount.source) if mount.kind is MountKind.BIND else mount.source


def _hash(text: str) -> str:
    return hashlib.sha256(text.encode()).hexdigest()[:6]
