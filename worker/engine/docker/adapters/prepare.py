"""Prepares a container task: pulls its image, writes its files, and creates the container."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import os
import socket
import struct
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from skep.domain.base import Pairs, TaskId, replace
from skep.domain.checks.container import file_target
from skep.domain.devices import read_needs
from skep.domain.fairness import account_of
from skep.domain.ingress import has_default_user
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.node_limits import file_cost_bytes
from skep.domain.options.confinement import check_expanded_run
from skep.domain.options.templates import TemplateValues, expand_run
from skep.domain.rows.devices import DeviceGrant
from skep.domain.secret_variables import list_secret_variables, mounted_secrets
from skep.domain.spec.hooks import Hook, per_replica
from skep.domain.spec.imagename import parse_image, select_credentials
from skep.domain.spec.service import RunSpec
from skep.domain.spec.storage import Mount, MountKind, content_of
from skep.errors import Rejected, Retryable
from skep.worker.engine.adapters.work import BackgroundWork
from skep.worker.engine.core.template_values import build_template_values
from skep.worker.engine.docker.adapters.api import DockerApi
from skep.worker.engine.docker.adapters.devices import DeviceScanner
from skep.worker.engine.docker.adapters.files import ContainerFiles
from skep.worker.engine.docker.adapters.images import Images
from skep.worker.engine.docker.adapters.populate import Populator
from skep.worker.engine.docker.adapters.preflight import PreflightChecker, may_replace_task
from skep.worker.engine.docker.adapters.project import ProjectMounter
from skep.worker.engine.docker.adapters.router import confine_router
from skep.worker.engine.docker.adapters.start_check import can_check_start
from skep.worker.engine.docker.adapters.tasks import DockerEngineConfig
from skep.worker.engine.docker.adapters.volumes import (
    DockerVolumes,
    check_definitions,
    ensure_volumes,
)
from skep.worker.engine.docker.core.anonymous import (
    anonymous_targets,
    generated_volumes,
    name_volumes,
    with_volumes,
)
from skep.worker.engine.docker.core.capabilities import EngineCapabilities
from skep.worker.engine.docker.core.create import (
    ContainerInputs,
    build_record,
    create_body,
)
from skep.worker.engine.docker.core.daemonfile import DnsDefaults, find_flag, parse_dns_defaults
from skep.worker.engine.docker.core.devices import DeviceSettings, read_support
from skep.worker.engine.docker.core.errors import (
    ApiError,
    find_conflicting_container,
    translate_error,
)
from skep.worker.engine.docker.core.hooks import step_body
from skep.worker.engine.docker.core.image import ImageInfo, merge_health_checks
from skep.worker.engine.docker.core.mounts import (
    FileMount,
    TaskFile,
    expand_templates,
    to_engine_volume,
)
from skep.worker.engine.docker.core.namespaces import NamespaceOwners
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.project import measure_copies
from skep.worker.engine.docker.core.records import NODE_LABEL, ContainerRecord, step_name
from skep.worker.engine.docker.core.unsupported import reject_unsupported
from skep.worker.engine.network import KERNEL, ImageNeeds
from skep.worker.engine.protocol import NodeFacts, Report

log = logging.getLogger(__name__)

_CREDENTIALS = struct.Struct("3i")
_DAEMON_FILE = "/etc/docker/daemon.json"
# With socket activation, the socket's peer is systemd.
_PID_FILE = Path("/var/run/docker.pid")
_CONNECT_TIMEOUT_S = 2.0


@dataclass(frozen=True)
class Preparer:
    """Creates task containers without starting them."""

    api: DockerApi
    images: Images
    files: ContainerFiles
    work: BackgroundWork
    config: DockerEngineConfig
    preflight: PreflightChecker
    populator: Populator
    volumes: DockerVolumes
    devices: DeviceScanner
    _creating: dict[TaskId, asyncio.Task[ContainerRecord]] = field(default_factory=dict)
    _unpacking: dict[str, asyncio.Lock] = field(default_factory=dict)

    async def attach(self, assignment: Assignment) -> AttachResponse:
        """Attach a task to Skep's networks, unless it sets `network_mode`.

        Raises:
            Rejected: The node's data plane does not support containers.
            Retryable: The netproxy cannot attach the task yet.
        """
        task, run = assignment.task, assignment.spec.task.run
        if run.container.network_mode:
            return AttachResponse()
        network = self.config.network
        defaults = await self.work.in_thread(_read_dns_defaults, self.api.url)
        network.engine_resolvers = defaults.servers
        attached = await network.attach(assignment)
        if task.attachments and network.plane != KERNEL:
            raise Rejected(
                "containers on Skep networks require the kernel data plane, but this node uses "
                f"{network.plane}; use `network_mode: host` to run without a separate network"
            )
        return attached

    async def create(
        self,
        assignment: Assignment,
        node: NodeFacts,
        attached: AttachResponse,
        joined: NamespaceOwners,
        report: Report,
    ) -> ContainerRecord:
        """Create a task's container and its record. Raises Rejected or Retryable on failure."""
        capabilities = await self.api.get_capabilities()
        values = build_template_values(assignment, node, attached)
        if joined.network is not None and joined.network.values is not None:
            values = replace(values, task_address=joined.network.values.task_address)
        secrets = self.config.dependencies.variables.get(assignment.task.id)
        run = expand_run(assignment.spec.task.run, values, secrets=secrets)
        if not assignment.principal.is_admin:
            check_expanded_run(assignment.spec.task.run, run)
        reject_unsupported(run, capabilities.unsupported)
        devices = await self.verify_devices(assignment.task.devices, run)
        if has_default_user(assignment.spec):
            run = await confine_router(self.api, assignment.spec, run)
        if self.config.host_paths is not None:
            run = await self.config.host_paths.prepare(assignment, run)
        files = self._collect_files(assignment.spec.task.run, run.env, values)
        stack = assignment.stack
        image = await self._ensure_image(run, run.image, run.image_digest, stack, report)
        if attached.namespace:
            await self.config.network.add_image(assignment, _find_needs(run, image))
        elif joined.network is not None and (namespace := joined.network.namespace):
            await self.config.network.join(assignment, namespace, _find_needs(run, image))
        steps = [
            (
                step,
                await self._ensure_image(run, step.image, "", stack, report)
                if step.image
                else image,
            )
            for step in per_replica(run.pre_start)
        ]
        mounted = [
            await self._resolve_mount(run, mount, assignment, report) for mount in run.mounts
        ]
        targets = anonymous_targets(run.mounts, image.volumes)
        retained = name_volumes(assignment.task, targets) if assignment.task.retains_volumes else ()
        run = replace(run, mounts=with_volumes(tuple(mounted), retained))
        task_id = assignment.task.id
        await self.wait_for_creation(task_id)
        mounts = await self._write_files(assignment, run, files, image)
        if attached.namespace and not run.container.dns_options:
            defaults = await self.work.in_thread(_read_dns_defaults, self.api.url)
            run = replace(run, container=replace(run.container, dns_options=defaults.options))
        creation = ContainerInputs(
            assignment,
            run,
            image,
            attached,
            self.config.owner,
            mounts,
            values,
            joined=joined,
            devices=devices,
        )
        # The engine creates the container even if this call is canceled.
        creation_work = self._create_containers(creation, capabilities, steps, retained)
        creating = self.work.spawn(f"docker-create-{task_id}", creation_work)
        self._creating[task_id] = creating
        creating.add_done_callback(lambda _: self._creating.pop(task_id, None))
        return await asyncio.shield(creating)

    async def verify_devices(
        self, grants: Sequence[DeviceGrant], run: RunSpec | None = None
    ) -> DeviceSettings:
        """Return the settings for a task's devices.

        Raises:
            Rejected: A device is missing.
            Retryable: The engine does not respond.
        """
        needs = None if run is None else read_needs(run)
        if needs is None and not grants:
            return DeviceSettings(has_counted_gpus=self.devices.has_counted_gpus)
        capabilities = await self.api.get_capabilities()
        if any(grant.is_cdi for grant in grants) and not capabilities.has_slow_info:
            try:
                support = read_support(await self.api.info(), await self.api.version())
            except ApiError as error:
                raise Retryable(f"failed to get Docker engine info: {error}") from error
            self.devices.set_engine(capabilities, support)
        return await self.work.in_thread(self.devices.verify, grants, needs.paths if needs else ())

    async def _write_files(
        self, assignment: Assignment, run: RunSpec, files: list[TaskFile], image: ImageInfo
    ) -> tuple[FileMount, ...]:
        """Charge a task's account for all of its files, and write its configs and secrets."""
        targets = (*(m.target for m in run.mounts), *(f.target for f in files), *image.volumes)
        size_bytes = sum(file_cost_bytes(len(file.data)) for file in files)
        size_bytes += measure_copies(run.mounts, self.config.dependencies.files, targets)
        charge = account_of(assignment.principal), size_bytes
        return await self.work.in_thread(self.files.write_files, assignment.task.id, files, *charge)

    async def _ensure_image(
        self, run: RunSpec, name: str, digest: str, stack: str, report: Report
    ) -> ImageInfo:
        logins = self.config.dependencies.logins
        login = logins.get(select_credentials(logins, parse_image(name).server, stack) or "")
        image = await self.images.ensure(name, digest, run.container.pull_policy, login, report)
        if (await self.api.get_capabilities()).local_build_registry:
            # Podman may resolve a short name to an image of any registry in its search list.
            return replace(image, reference=parse_image(image.reference).text)
        return image

    async def _resolve_mount(
        self, run: RunSpec, mount: Mount, assignment: Assignment, report: Report
    ) -> Mount:
        """Resolve a mount for use by the engine.

        For an image mount, the image is pulled and referenced by its local name. A Skep-managed
        volume is converted to an engine volume with the same source.
        """
        storage = self.config.storage
        if storage is not None and not storage.is_engine_managed(mount):
            source = await self.work.in_thread(storage.pin, mount, assignment.task.id)
            return to_engine_volume(mount, source)
        if mount.kind is not MountKind.IMAGE:
            return mount
        image = await self._ensure_image(run, mount.source, "", assignment.stack, report)
        return replace(mount, source=image.reference)

    async def release(self, task_id: TaskId) -> None:
        """Release the shared volumes of a task that will not start. Raises Retryable on failure."""
        if self.config.storage is not None:
            await self.work.in_thread(self.config.storage.release, task_id)

    async def wait_for_creation(self, task_id: TaskId) -> None:
        """Wait for a task's pending container creation, so that listings include the container."""
        if (creating := self._creating.get(task_id)) is not None:
            await asyncio.wait((creating,))

    async def _create_containers(
        self,
        creation: ContainerInputs,
        capabilities: EngineCapabilities,
        steps: Sequence[tuple[Hook, ImageInfo]],
        retained: Pairs,
    ) -> ContainerRecord:
        record = replace(build_record(creation), volumes=retained, retains_volumes=bool(retained))
        is_checkable = can_check_start(creation, creation.run.mounts)
        volumes = [mount.target for mount in creation.run.mounts if mount.kind is MountKind.VOLUME]
        run = await self._provide_mounts(creation, record)
        creation = dataclasses.replace(creation, run=run)
        body = create_body(creation.in_isolation(), record)
        # Write the record first, so that a restarted agent can find the container.
        await self.work.in_thread(self.files.write, record)
        log_defaults = await self.preflight.get_log_defaults(body, record)
        creation = dataclasses.replace(creation, log_defaults=log_defaults)
        body = create_body(creation, record)
        if capabilities.creates_bind_sources:
            await self.work.in_thread(check_bind_sources, run.mounts)
        is_replacement = may_replace_task(creation.assignment)
        if not is_replacement:
            trial = create_body(creation.in_isolation(), record) if record.owner_task_ids else body
            await self.preflight.check(run, trial, record, capabilities)
        # Creating a container already copies the image's files into empty volumes.
        check = check_definitions if creation.assignment.principal.is_admin else ensure_volumes
        try:
            await check(self.api, run.mounts)
            for volume in capabilities.volumes_to_create(body):
                await self.api.post(ApiPath("volumes", "create"), volume)
            container_id = await self._create(record.name, body, record, capabilities)
            record = replace(record, container_id=container_id)
            # Check again, because the volumes could have been replaced before the container
            # referenced them.
            await check(self.api, run.mounts)
            if anonymous_targets(run.mounts, creation.image.volumes):
                details = await self.api.inspect(container_id)
                record = replace(record, volumes=generated_volumes(details or {}))
            # By now, new volumes have been populated from the task's main image.
            for number, (step, image) in enumerate(steps):
                name = step_name(record.name, number)
                body = step_body(creation, step, image, record, name)
                await self._create(name, body, record, capabilities)
        except ApiError as error:
            raise translate_error(error, "failed to create container") from error
        record = replace(record, is_start_withheld=True)
        await self.work.in_thread(self.files.write, record)
        if is_replacement:
            await self.preflight.prove(creation, record, volumes, may_mount=is_checkable)
        return record

    async def _provide_mounts(self, creation: ContainerInputs, record: ContainerRecord) -> RunSpec:
        """Provide project mounts. An account gets one of the engine's threads for unpacking."""
        account, lock = account_of(creation.assignment.principal), asyncio.Lock()
        if account and content_of(creation.run.mounts):
            lock = self._unpacking.setdefault(account, lock)
        mounter = ProjectMounter(self.api, self.volumes, self.files, self.work, self.config)
        async with lock:
            return await mounter.provide(creation, record)

    def _collect_files(self, run: RunSpec, env: Pairs, values: TemplateValues) -> list[TaskFile]:
        """Return the container's configs and secrets, given its expanded variables.

        Raises:
            Rejected: A template refers to something that the service does not have.
            Retryable: A config or secret has not been received yet.
        """
        files = []
        for references, is_secret in ((run.configs, False), (mounted_secrets(run), True)):
            for reference in references:
                dependency = self.config.dependencies.files.get(reference.id)
                if dependency is None:
                    kind = "secret" if is_secret else "config"
                    raise Retryable(f"{kind} {reference.name} has not been received yet")
                file = TaskFile(
                    reference=reference,
                    target=file_target(reference, is_secret=is_secret),
                    data=dependency.data,
                    is_secret=is_secret,
                    is_template=dependency.is_template,
                )
                files.append(file)
        return expand_templates(files, values, env, dict(list_secret_variables(run.env)))

    async def _create(
        self,
        name: str,
        body: dict[str, Any],
        record: ContainerRecord,
        capabilities: EngineCapabilities,
    ) -> str:
        """Create a task's main or pre-start container, with its volumes populated."""
        async with self.populator.guard(record.name, body) as guarded:
            translated = capabilities.translate_body(guarded, record)
            return await self._replace(name, translated, keep_volumes=record.retains_volumes)

    async def _replace(self, name: str, body: dict[str, Any], *, keep_volumes: bool) -> str:
        try:
            return await self.api.create(name, body)
        except ApiError as error:
            existing_id = find_conflicting_container(error)
            if existing_id is None:
                raise
        # An interrupted attempt created it, possibly from an older spec.
        details = await self.api.inspect(name)
        if details is not None:
            labels = details["Config"].get("Labels") or {}
            if labels.get(NODE_LABEL) != self.config.owner.node_id:
                raise Rejected(
                    f"container {name} already exists on this node and is not managed by Skep"
                )
        # If Podman was killed during creation, the name may be reserved without a container.
        log.info("container=%s why=replacing a container left by an earlier attempt", name)
        await self.api.remove(existing_id, keep_volumes=keep_volumes)
        await self.work.in_thread(self.files.unlink, existing_id)
        return await self.api.create(name, body)


def check_bind_sources(mounts: Iterable[Mount]) -> None:
    """Raise Rejected if a bind source is missing and the spec does not allow creating it."""
    for mount in mounts:
        is_needed = mount.kind is MountKind.BIND and not mount.creates_host_path
        if is_needed and not os.path.exists(mount.source):
            raise Rejected(f"bind source {mount.source} does not exist on this node")


def _find_needs(run: RunSpec, image: ImageInfo) -> ImageNeeds:
    return ImageNeeds(
        has_health_check=bool(run.ready_check or merge_health_checks(run.health, image.health)),
        serves_dns=any(port.partition("/")[0] == "53" for port in image.exposed),
    )


def _read_dns_defaults(url: str) -> DnsDefaults:
    """Return the DNS settings from the flags and configuration file of the engine at `url`.

    This call blocks. The result is empty if the engine is remote or is not dockerd. If its process
    is not visible, only the default configuration file is read.
    """
    if not url.startswith("unix://"):
        return DnsDefaults()
    arguments: list[str] = []
    with contextlib.suppress(OSError, ValueError):
        pid = _find_peer(url.removeprefix("unix://"))
        peer = Path(f"/proc/{int(_PID_FILE.read_text()) if pid == 1 else pid}")
        arguments = (peer / "cmdline").read_text(errors="replace").split("\0")
        if "dockerd" not in arguments[0]:
            return DnsDefaults()
    path = next(iter(find_flag(arguments, "--config-file")), _DAEMON_FILE)
    try:
        text = Path("/", path).read_text()
    except (OSError, ValueError):
        text = ""
    return parse_dns_defaults(arguments, text)


def _find_peer(path: str) -> int:
    with socket.socket(socket.AF_UNIX) as connection:
        connection.settimeout(_CONNECT_TIMEOUT_S)
        connection.connect(path)
        raw = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(raw)[0])
