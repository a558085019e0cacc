"""Determines which resources a preview owns, and which allowances it needs for other resources."""

from __future__ import annotations

import posixpath
from functools import cached_property

from skep.domain.base import lookup
from skep.domain.claims import hosts_of, open_routes_of
from skep.domain.options.confinement import find_unsafe_mount
from skep.domain.options.templates import may_expand_to
from skep.domain.rows.objects import Cluster, Network, ProcessPolicy, Service, Volume
from skep.domain.spec.preview import READ_ONLY, PreviewSpec, is_allowed
from skep.domain.spec.service import PROCESS, ServiceSpec
from skep.domain.spec.storage import LOCAL, SHARED, Mount, MountKind
from skep.manager.database.store.core.tables import View
from skep.manager.orchestration.services.previews import find_allowances
from skep.manager.orchestration.services.revisions import stack_name
from skep.manager.workloads.authorization.core.hosts import list_wildcard_holders

TIME_ZONE_FILES = frozenset(("/etc/localtime", "/etc/timezone"))
"""Host files that any preview may mount read-only."""
PROCESSES = "option:x-engine"
RESERVATIONS = "option:deploy.resources.reservations"
# A hostname that starts with one of these templates is unique in the cluster.
_UNIQUE_TEMPLATES = ("{{.Service.Name}}", "{{.Stack.Name}}", "{{.Task.Name}}", "{{.Task.ID}}")


class Boundary:
    """The isolation boundary of the preview stack `name`, evaluated against `view`.

    `preview` is None for a stack that has a lifetime, but is not the preview of another stack.
    """

    def __init__(self, view: View, name: str, preview: PreviewSpec | None) -> None:
        self.view = view
        self.name = name
        self.preview = preview
        self.prefix = f"{name}_"
        self._allowances = find_allowances(view, preview)

    def allows(self, allowance: str) -> bool:
        """Return whether the caller or the deployed production stack has granted an allowance."""
        return is_allowed(allowance, self._allowances)

    @property
    def runs_processes_by_default(self) -> bool:
        """Whether the process engine is the cluster's default and is available to deployers."""
        return all(
            cluster.default_engine == PROCESS and cluster.processes is ProcessPolicy.DEPLOYERS
            for cluster in self.view.all(Cluster)
        )

    def owns_network(self, name: str) -> bool:
        """Return whether the network exists and belongs to the preview."""
        network = self.view.named(Network, name)
        return network is not None and stack_name(self.view, network) == self.name

    def owns_hostname(self, hostname: str) -> bool:
        """Return whether this container hostname is expected to be unique to the preview."""
        prefixes = (f"{self.name}-", self.prefix, *_UNIQUE_TEMPLATES)
        return not hostname or hostname.startswith(prefixes)

    def owns_host(self, host: str) -> bool:
        """Return whether an HTTP host is prefixed with, and exclusive to, this preview."""
        first = host.partition(".")[0]
        if self.preview is None:
            is_prefixed = self.name.endswith(f"-{first}")
        else:
            is_prefixed = first == self.preview.name
        if not is_prefixed or host in self._hosts_of_others:
            return False
        return not list_wildcard_holders(self._others_with_open_routes, host, self.name)

    def owns_volume(self, service: ServiceSpec, source: str) -> bool:
        """Return whether all possible expansions of `source` are exclusive to the preview."""
        source = source.replace("{{.Stack.Name}}", self.name)
        source = source.replace("{{.Service.Name}}", service.name)
        if not source.startswith(self.prefix):
            return False
        foreign = (row for row in self.view.all(Volume) if row.stack not in ("", self.name))
        if any(
            row.name.startswith(self.prefix) and may_expand_to(source, row.name) for row in foreign
        ):
            return False
        return not any(
            may_expand_to(source, used) or may_expand_to(used, source)
            for used in self._used_by_others
        )

    def find_mount_allowance(self, service: ServiceSpec, mount: Mount) -> str:
        """Return the allowance that a mount needs, or "" if the preview owns the data."""
        suffix = "" if can_write(mount) else READ_ONLY
        if mount.kind is MountKind.BIND:
            is_harmless = mount.is_read_only and _is_time_zone_file(mount.source)
            return "" if is_harmless else f"bind:{mount.source}{suffix}"
        if mount.kind is not MountKind.VOLUME:
            return ""
        if mount.source and not self.owns_volume(service, mount.source):
            allowance = f"volume:{mount.source}{suffix}"
            # Permission to use a volume does not include permission to choose its storage location.
            chooses_storage = _has_external_storage(mount) and not self._is_defined_by_others(mount)
            if not (chooses_storage and self.allows(allowance)):
                return allowance
        if _has_external_storage(mount):
            return f"driver:{lookup(mount.driver_options, 'device') or mount.driver or LOCAL}"
        return ""

    def _is_defined_by_others(self, mount: Mount) -> bool:
        """Return whether the mount's driver and options are already defined elsewhere.

        They may be defined by the existing volume or by a mount in another stack.
        """
        definitions: list[Volume | Mount] = [
            definition
            for service in self._other_services
            for definition in service.spec.task.run.mounts
            if definition.source == mount.source
        ]
        if (volume := self.view.named(Volume, mount.source)) is not None:
            definitions.append(volume)
        return any(
            (definition.driver or LOCAL, definition.driver_options)
            == (mount.driver or LOCAL, mount.driver_options)
            for definition in definitions
        )

    @cached_property
    def _other_services(self) -> list[Service]:
        # A service that is being removed may have outlived its stack and lost the stack name.
        return [
            service
            for service in self.view.all(Service)
            if not service.is_removing and stack_name(self.view, service) != self.name
        ]

    @cached_property
    def _used_by_others(self) -> set[str]:
        """Other stacks' mount sources that start with the preview's name prefix."""
        return {
            mount.source
            for service in self._other_services
            for mount in service.spec.task.run.mounts
            if mount.source.startswith(self.prefix)
        }

    @cached_property
    def _others_with_open_routes(self) -> list[tuple[Service, str]]:
        rows = (row for row in self._other_services if open_routes_of(row.spec))
        return [(row, stack_name(self.view, row)) for row in rows]

    @cached_property
    def _hosts_of_others(self) -> frozenset[str]:
        return frozenset(host for other in self._other_services for host in hosts_of(other.spec))


def can_write(mount: Mount) -> bool:
    """Return whether a mount can modify its source.

    An empty volume is populated with the image's files even if it is mounted read-only. For a
    project mount, the agent also seeds the volume and creates subpaths in it.
    """
    is_filled = not mount.is_no_copy or mount.project is not None
    return not mount.is_read_only or (mount.kind is MountKind.VOLUME and is_filled)


def _is_time_zone_file(source: str) -> bool:
    """Return whether `source` is a literal path to one of the `TIME_ZONE_FILES`.

    Templates and ".." are rejected first: normalizing could drop a template or a symlink that leads
    to any other path.
    """
    is_literal = "{{" not in source and ".." not in source
    return is_literal and posixpath.normpath(source) in TIME_ZONE_FILES


def _has_external_storage(mount: Mount) -> bool:
    """Return whether a volume's storage location is set by its driver or options."""
    if mount.driver not in ("", LOCAL, SHARED):
        return True
    options = dict(mount.driver_options)
    is_memory = options.get("type") == "tmpfs" and options.get("device", "tmpfs") == "tmpfs"
    return bool(options) and not (is_memory and not find_unsafe_mount(mount))
