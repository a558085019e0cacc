"""Prepares a task for the process engine: checks it on this machine, and writes its folder."""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from skep.domain.base import Pairs, TaskId, lookup, pairs
from skep.domain.messages.attach import AttachResponse
from skep.domain.messages.session import Assignment
from skep.domain.options.confinement import check_expanded_run
from skep.domain.options.templates import expand_run
from skep.domain.rows.objects import TASK_UIDS
from skep.domain.signals import parse_signal
from skep.domain.spec.storage import Mount
from skep.errors import Rejected, Retryable
from skep.worker.engine.core.facts import values_of
from skep.worker.engine.process.adapters import files, host, users
from skep.worker.engine.process.adapters.cgroup import Cgroups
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
    """Settings of tasks that their services don't specify: the `user` that they run as unless one
    is named, "" for the agent's own; the `storage` that has their volumes; and the `launcher` that
    starts them, see `skep.worker.engine.process.core.launch.Tools`. `has_containers` says that the
    node is configured with a container engine, even if that is unavailable."""

    user: str = ""
    storage: Storage | None = None
    launcher: str = ""
    has_containers: bool = False


def _is_unprivileged(user: UserIds | None) -> bool:
    """Whether a task runs as neither root nor the agent's user, which only admins can allow."""
    return user is not None and user.uid != 0


@dataclass(frozen=True)
class Prepare:
    """Writes folders from which shims run tasks."""

    cgroups: Cgroups | None
    node_name: str
    defaults: TaskDefaults

    def write(
        self, folder: Path, assignment: Assignment, node: NodeFacts, attached: AttachResponse
    ) -> TaskRecord:
        """Check an assignment and write its folder. Blocks: it may look up a user over the network.
        Raises Rejected for a task that can't run here, and Retryable for errors of the disk."""
        check_spec(assignment.spec)
        record = self._record(assignment, node, attached)
        if not record.mounts:
            host.check_folder(record.working_dir, record.user)
        needed = [str(folder), *(mount.device for mount in record.mounts)]
        host.check_nesting([mount.target for mount in record.mounts], needed)
        path = lookup(record.env, "PATH") or DEFAULT_PATH
        host.check_program(record.argv[0], path, record.working_dir, record.user)
        try:
            if record.has_own_names:
                host.make_name_files()
                files.write_names(folder, attached.resolv_conf, attached.hosts)
            if record.user is not None and record.user.name:
                passwd, group = users.names_of(record.user)
                files.write_open(folder, {PASSWD_FILE: passwd, GROUP_FILE: group})
            files.write_task(folder, record)
        except OSError as error:
            raise Retryable(f"task {record.task_id} can't be prepared: {error}") from error
        return record

    def _record(
        self, assignment: Assignment, node: NodeFacts, attached: AttachResponse
    ) -> TaskRecord:
        task_id = TaskId(assignment.task.id)
        spec = assignment.spec.task
        values = values_of(assignment, node, attached)
        run = expand_run(spec.run, values)
        if assignment.is_confined:
            check_expanded_run(spec.run, run)
        default = self.defaults.user
        if not default and assignment.is_preview and os.geteuid() == 0:
            default = "nobody"
        user = users.user_of(run.user, default, assignment.task.uid)
        is_confined = assignment.is_confined and _is_unprivileged(user)
        if is_confined:
            for mount in run.mounts:
                host.check_confined_target(mount.target, user)
        limits = spec.limits
        is_limited = (limits.memory_bytes, limits.cpu_nano, limits.pids) != (None, None, None)
        return TaskRecord(
            format=RECORD_FORMAT,
            task_id=task_id,
            argv=run.command + run.args,
            env=self._environment(assignment, user, run.env, attached),
            working_dir=run.working_dir or "/",
            stop_signal=parse_signal(run.stop_signal, "spec.task.run.stop_signal"),
            stop_grace_ns=run.stop_grace_ns,
            log=run.log,
            limits=limits,
            values=values,
            user=user,
            cgroups=self.cgroups.paths(task_id) if self.cgroups and is_limited else (),
            namespace=attached.namespace,
            network_cgroup=attached.cgroup,
            has_own_names=bool(attached.resolv_conf) and host.may_mount(),
            mounts=tuple(self._mounted(mount, user, assignment.stack) for mount in run.mounts),
            denies_unix_sockets=is_confined and self.defaults.has_containers,
        )

    def check_confined_program(self, record: TaskRecord) -> None:
        """Raise Rejected if a deployer's program in this task could pass descriptors to a
        container. Filtering only that program would not do: it can control the task's others."""
        is_exposed = self.defaults.has_containers and not record.denies_unix_sockets
        if is_exposed and _is_unprivileged(record.user):
            raise Rejected(
                f"task {record.task_id} may use Unix sockets on a node with containers, so only "
                "admins may run programs in it; ask an admin, or deploy a change to its service "
                "as a deployer"
            )

    def _mounted(self, mount: Mount, user: UserIds | None, stack: str) -> TaskMount:
        """A volume of the task, and the folder of the node that it is mounted over."""
        if self.defaults.storage is None:
            raise Rejected("this node has no volumes for processes; use the engine 'docker'")
        target = host.make_mount_point(mount.target, user, self.defaults.storage.places)
        owner = None if user is None else (user.uid, user.gid)
        source = self.defaults.storage.source(mount, owner)
        if user is not None and user.name and not mount.driver_options:
            self._hand_over(mount.source, source.device, user, stack)
        options = f"{source.options},ro" if mount.is_read_only else source.options
        return TaskMount(target=target, device=source.device, type=source.type, options=options)

    def _hand_over(self, volume: str, folder: str, user: UserIds, stack: str) -> None:
        """Give a volume to its stack's user if it belongs to one that all stacks had in common, or
        to an earlier user of this stack, whom a restored database may have forgotten."""
        common = host.resolve_user(self.defaults.user)
        former = {NOBODY_UID} if common is None else {NOBODY_UID, common.uid}
        is_own = stack != "" and volume.startswith(f"{stack}_")

        def is_former(uid: int) -> bool:
            return uid in former or (is_own and uid in TASK_UIDS and uid != user.uid)

        assert self.defaults.storage is not None
        try:
            with self.defaults.storage.open_directory(folder) as directory:
                users.hand_over(directory, user, is_former)
        except OSError as error:
            why = f"its files can't be given to user id {user.uid}: {error}"
            raise Retryable(f"volume {volume}: {why}") from error

    def _environment(
        self, assignment: Assignment, user: UserIds | None, own: Pairs, attached: AttachResponse
    ) -> Pairs:
        """A task's environment: PATH, HOME, Skep's own variables, and its spec's, which take
        precedence. Nothing comes from the agent's environment."""
        task = assignment.task
        basic = {
            "PATH": DEFAULT_PATH,
            "HOME": host.home_of(user),
            "SKEP_NODE_NAME": self.node_name,
            "SKEP_SERVICE_NAME": task.service_name,
            "SKEP_TASK_ADDRESS": attached.address or task.address,
            "SKEP_TASK_ID": task.id,
            "SKEP_TASK_SLOT": task.slot_name,
        }
        if attached.dns:
            basic["SKEP_DNS"] = attached.dns
        return pairs({**basic, **dict(own)})
