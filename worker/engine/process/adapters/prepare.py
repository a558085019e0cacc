"""Prepares a process task by validating it against this host and writing its directory."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from skep.domain.base import Pairs, TaskId, lookup, pairs
from skep.domain.ingress import has_default_user
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.options.confinement import check_expanded_run
from skep.domain.options.templates import expand_run
from skep.domain.own_names import find_own_names, list_service_names
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.secret_variables import list_secret_variables
from skep.domain.signals import parse_signal
from skep.domain.spec.service import DEFAULT_STOP_SIGNAL, EndpointMode
from skep.domain.spec.storage import Mount
from skep.errors import Rejected, Retryable
from skep.worker.engine.adapters.secret_store import PersistentSecretStore
from skep.worker.engine.core.log_origin import origin_of
from skep.worker.engine.core.oom import choose_oom_score_adj
from skep.worker.engine.core.template_values import build_template_values
from skep.worker.engine.process.adapters import files, host, users
from skep.worker.engine.process.adapters.cgroup import Cgroups
from skep.worker.engine.process.adapters.router import confine_router
from skep.worker.engine.process.core.checks import check_spec
from skep.worker.engine.process.core.launch import DEFAULT_PATH, NOBODY_UID
from skep.worker.engine.process.core.records import (
    GROUP_FILE,
    PASSWD_FILE,
    RECORD_FORMAT,
    TaskMount,
    TaskRecord,
    UserIds,
)
from skep.worker.engine.protocol import NodeFacts
from skep.worker.storage.adapters.storage import Storage


class TaskDefaults(NamedTuple):
    """Node-level settings for process tasks."""

    user: str = ""
    """User for tasks that do not specify one, or "" for the agent's user."""
    storage: Storage | None = None
    """Provides the tasks' volumes."""
    launcher: str = ""
    """Socket of the launcher that starts tasks. See `launch.Tools`."""
    has_containers: bool = False
    """Whether the node is configured with a container engine, even if it is unavailable."""
    secrets: PersistentSecretStore | None = None
    """Has the secrets that the tasks' variables refer to."""


def _is_unprivileged(user: UserIds | None) -> bool:
    """Return whether a task runs as a user other than root and the agent's user.

    Only admins may run tasks as either of those two users.
    """
    return user is not None and user.uid != 0


@dataclass(frozen=True)
class Preparer:
    """Writes the task directories that shims use to run tasks."""

    cgroups: Cgroups | None
    node_name: str
    defaults: TaskDefaults

    def write(
        self, directory: Path, assignment: Assignment, node: NodeFacts, attached: AttachResponse
    ) -> TaskRecord:
        """Validate an assignment and write the task's directory.

        This call blocks, and may look up a user over the network.

        Raises:
            Rejected: The task cannot run on this node.
            Retryable: A disk error occurred.
        """
        check_spec(assignment.spec)
        record = self._build_record(assignment, node, attached)
        if not record.mounts:
            host.check_working_dir(record.working_dir, record.user)
        needed = [str(directory), *(mount.device for mount in record.mounts)]
        host.check_nesting([mount.target for mount in record.mounts], needed)
        path = lookup(files.read_environment(record), "PATH") or DEFAULT_PATH
        host.check_executable(record.argv[0], path, record.working_dir, record.user)
        try:
            if has_default_user(assignment.spec):
                record = confine_router(record)
            if record.has_own_names:
                host.ensure_dns_files()
                files.write_dns_files(directory, attached.resolv_conf, _hosts(assignment, attached))
            if record.user is not None and record.user.name:
                passwd, group = users.render_user_files(record.user)
                files.write_world_readable(directory, {PASSWD_FILE: passwd, GROUP_FILE: group})
            files.write_task(directory, record)
        except OSError as error:
            raise Retryable(f"failed to prepare task {record.task_id}: {error}") from error
        return record

    def _build_record(
        self, assignment: Assignment, node: NodeFacts, attached: AttachResponse
    ) -> TaskRecord:
        task_id = TaskId(assignment.task.id)
        spec = assignment.spec.task
        values = build_template_values(assignment, node, attached)
        run = expand_run(spec.run, values)
        if not assignment.principal.is_admin:
            check_expanded_run(spec.run, run)
        default = "" if has_default_user(assignment.spec) else self.defaults.user
        if not default and assignment.is_preview and os.geteuid() == 0:
            default = "nobody"
        user = users.resolve_task_user(run.user, default, assignment.task.uid)
        is_restricted = not assignment.principal.is_admin and _is_unprivileged(user)
        if is_restricted:
            for mount in run.mounts:
                host.check_confined_target(mount.target, user)
        limits = spec.limits
        is_limited = (limits.memory_bytes, limits.cpu_nano, limits.pids) != (None, None, None)
        return TaskRecord(
            format=RECORD_FORMAT,
            task_id=task_id,
            log_origin=origin_of(assignment),
            argv=run.command + run.args,
            env=self._environment(assignment, user, run.env, attached),
            working_dir=run.working_dir or "/",
            stop_signal=parse_signal(
                run.stop_signal or DEFAULT_STOP_SIGNAL, "spec.task.run.stop_signal"
            ),
            stop_grace_ns=run.stop_grace_ns,
            log=run.log,
            limits=limits,
            values=values,
            user=user,
            cgroups=self.cgroups.paths(task_id) if self.cgroups and is_limited else (),
            namespace=attached.namespace,
            network_cgroup=attached.cgroup,
            has_own_names=bool(attached.resolv_conf) and host.can_mount(),
            mounts=tuple(
                self._prepare_mount(mount, user, assignment.stack) for mount in run.mounts
            ),
            oom_score_adj=choose_oom_score_adj(assignment),
            denies_unix_sockets=is_restricted and self.defaults.has_containers,
            secret_env=list_secret_variables(spec.run.env),
            secrets_directory=self.defaults.secrets.locate(task_id)
            if self.defaults.secrets
            else "",
        )

    def check_confined_program(self, record: TaskRecord) -> None:
        """Raise Rejected if a deployer's command could pass file descriptors to a container.

        Applying the seccomp filter to only that command is not enough, because the command can
        control the task's other processes.
        """
        is_exposed = self.defaults.has_containers and not record.denies_unix_sockets
        if is_exposed and _is_unprivileged(record.user):
            raise Rejected(
                f"task {record.task_id} can use Unix sockets on a node with containers, so only "
                "admins may run commands in it; ask an admin, or deploy a change to its service "
                "as a deployer"
            )

    def _prepare_mount(self, mount: Mount, user: UserIds | None, stack: str) -> TaskMount:
        """Prepare a task's volume and its mount point on the node."""
        if self.defaults.storage is None:
            raise Rejected(
                "this node does not support volumes for process tasks; use the 'docker' engine"
            )
        target = host.make_mount_point(mount.target, user, self.defaults.storage.places)
        owner = None if user is None else (user.uid, user.gid)
        source = self.defaults.storage.source(mount, owner)
        if user is not None and user.name and not mount.driver_options:
            self._chown_volume(mount.source, source.device, user, stack)
        options = f"{source.options},ro" if mount.is_read_only else source.options
        return TaskMount(target=target, device=source.device, type=source.type, options=options)

    def _chown_volume(self, volume: str, path: str, user: UserIds, stack: str) -> None:
        """Transfer ownership of a volume to the stack's user, if it has a former owner.

        A former owner is either the default user of services outside stacks, or a previous UID
        of this stack, which may have been lost in a database restore.
        """
        shared_user = host.resolve_user(self.defaults.user)
        former_uids = {NOBODY_UID} if shared_user is None else {NOBODY_UID, shared_user.uid}
        is_stack_volume = stack != "" and volume.startswith(f"{stack}_")

        def is_former(uid: int) -> bool:
            return uid in former_uids or (is_stack_volume and uid in TASK_UIDS and uid != user.uid)

        assert self.defaults.storage is not None
        try:
            with self.defaults.storage.open_directory(path) as directory:
                users.chown_volume(directory, user, is_former)
        except OSError as error:
            reason = f"failed to change the owner of its files to uid {user.uid}: {error}"
            raise Retryable(f"volume {volume}: {reason}") from error

    def _environment(
        self,
        assignment: Assignment,
        user: UserIds | None,
        spec_env: Pairs,
        attached: AttachResponse,
    ) -> Pairs:
        """Return a task's environment: PATH, HOME and SKEP_* variables, overridden by the spec.

        Nothing is inherited from the agent's environment.
        """
        task = assignment.task
        # Traefik exits if it cannot search its home directory for a configuration file.
        defaults = {
            "PATH": DEFAULT_PATH,
            "HOME": "/" if has_default_user(assignment.spec) else host.get_home_directory(user),
            "SKEP_NODE_NAME": self.node_name,
            "SKEP_SERVICE_NAME": task.service_name,
            "SKEP_TASK_ADDRESS": attached.address or task.address,
            "SKEP_TASK_ID": task.id,
            "SKEP_TASK_SLOT": task.slot_name,
        }
        if attached.dns:
            defaults["SKEP_DNS"] = attached.dns
        return pairs({**defaults, **dict(spec_env)})


def _hosts(assignment: Assignment, attached: AttachResponse) -> str:
    """Return the task's /etc/hosts, in which the names that its checks use are its own."""
    task, run = assignment.task, assignment.spec.task.run
    names = find_own_names(assignment.spec, run, run.health)
    has_vip = assignment.spec.endpoint_mode is EndpointMode.VIP
    if run.startup_checks and has_vip and not attached.namespace:
        # A script may hide the name, and the relay's DNS server cannot tell tasks apart.
        names = (*dict.fromkeys((*names, *list_service_names(assignment.spec, assignment.stack))),)
    if not (names and task.attachments):
        return attached.hosts
    address = task.attachments[0].address if attached.namespace else task.address
    return attached.hosts + "".join(f"{address}\t{name}\n" for name in names)
