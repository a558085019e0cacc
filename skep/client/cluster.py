"""The top-level client for a cluster."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Sequence
from contextlib import aclosing
from functools import cached_property
from types import TracebackType
from typing import TYPE_CHECKING

from skep.client.budgets import Budgets, budget_waits
from skep.client.calls import Caller
from skep.client.convergence import Refs, ServiceWaiter
from skep.client.env import ClientEnv
from skep.client.errors import ClientError, NotConverged, OutcomeUnknown, Unavailable
from skep.client.objects import Networks, Nodes, Services, Tasks
from skep.client.stacks import Stacks
from skep.client.storage import Configs, Registries, Secrets
from skep.domain.base import SECOND_NS, TaskId
from skep.domain.messages.control import (
    GetClusterRequest,
    GetClusterResponse,
    ServiceView,
    UpdateClusterRequest,
    WatchEvent,
)
from skep.domain.rows.objects import Cluster as ClusterRow
from skep.domain.rows.objects import ProcessPolicy, Task
from skep.runtime.env import Clock

if TYPE_CHECKING:
    from skep.client.autolock import Autolock
    from skep.client.backup_policy import ClusterBackupPolicy
    from skep.client.backups import Backups
    from skep.client.destinations import BackupDestinations
    from skep.client.git_sources import GitSources
    from skep.client.history import History
    from skep.client.images import Images
    from skep.client.jobs import Jobs
    from skep.client.managers import Managers
    from skep.client.membership import Membership
    from skep.client.moves import Moves
    from skep.client.notifications import Notifications
    from skep.client.operations import Operations
    from skep.client.reboots import Reboots
    from skep.client.recovery import Recovery
    from skep.client.restores import Restores
    from skep.client.runs import Runs
    from skep.client.users import Users
    from skep.client.volumes import Volumes
    from skep.domain.messages.checklist import ClusterStatus
    from skep.domain.messages.logs import LogEvent, LogLine
    from skep.explain.changes import Change

# Long enough to survive an election and one or two dead managers, short enough for interactive use.
DEADLINE_S = 30.0

# Short enough to feel immediate, long enough to put negligible load on a manager.
POLL_INTERVAL_S = 0.2

# Maximum number of remaining tasks to list in a drain error.
NAMED_LIMIT = 5

# Log lines only supplement an error message, so reading them must not delay it for long.
LAST_LINES_DEADLINE_S = 10.0

Progress = Callable[[tuple[ServiceView, ...]], Awaitable[None] | None]


def connect(
    addresses: Sequence[str] | None = None,
    *,
    identity: str = "",
    deadline_s: float = DEADLINE_S,
    ssh_login: bool = True,
    env: ClientEnv | None = None,
) -> Cluster:
    """Create a client for a cluster.

    This does not open a connection, so connection errors are raised by the first call.

    Args:
        addresses: Control API addresses ("host:port") of the managers. One is enough, but listing
            all of them allows failover. Defaults to the cluster that the `skep` command would use.
            An address of the form "ssh://[USER@]HOST[:PORT]" is reached with the system's ssh,
            which may prompt on the terminal. Logging in does not count against deadlines.
        identity: Directory with the client's key and certificates. Defaults to the identity of the
            discovered cluster, or to `SKEP_IDENTITY`.
        deadline_s: Default deadline for each call, including retries.
        ssh_login: Log in to SSH servers as needed. Otherwise, use only tunnels that are open.
        env: Replaces gRPC and the real clock, for example in tests. Any `Env` can be used.

    Returns:
        The client. Use it as an async context manager, or call `close` when done.

    Raises:
        ValueError: `addresses` is empty, or contains an invalid ssh:// address.
        Unavailable: `addresses` was omitted and no cluster was found.
        Rejected: The identity directory does not contain an identity.
        RuntimeError: This process was forked after its parent connected to a cluster.

    Example:
        async with connect(["10.0.0.1:7410", "10.0.0.2:7410"]) as cluster:
            print(await cluster.nodes.list())
    """
    if addresses is None:
        from skep.client.adapters.local import discover_cluster

        addresses, discovered_identity = discover_cluster()
        identity = identity or discovered_identity
    if env is None:
        from skep.client.adapters.grpc import client_env

        env = client_env(identity, log_in=ssh_login)
    return Cluster(Caller(addresses, env, deadline_s))


class Cluster:
    """A client for a cluster's control API. Create one with `connect`.

    Calls are grouped by resource, such as `services`, `stacks` and `nodes`. Each method documents
    its specific errors. In addition, any call can raise the following.

    Raises:
        Unavailable: No manager could serve the request before the deadline. Nothing was changed.
        OutcomeUnknown: The response was lost, so a write may or may not have been applied.
        PermissionDenied: The caller has no valid certificate or is not authorized.
        InvalidArgument: A reference is empty or matches several objects, or the request cannot be
            encoded.
        Unsupported: The managers run an older version that does not support the call.
        ServerError: An internal error occurred on the manager.
    """

    def __init__(self, caller: Caller) -> None:
        self._caller = caller
        self.nodes = Nodes(caller)
        self.services = Services(caller)
        self.tasks = Tasks(caller)
        self.stacks = Stacks(caller)
        self.networks = Networks(caller)
        self.configs = Configs(caller)
        self.secrets = Secrets(caller)
        self.registries = Registries(caller)
        self.budgets = Budgets(caller)

    # A deploy does not need the following, so they are imported on first use.

    @cached_property
    def managers(self) -> Managers:
        """Operations on managers."""
        from skep.client.managers import Managers

        return Managers(self._caller)

    @cached_property
    def membership(self) -> Membership:
        """Operations on join tokens, node roles, and the cluster's CA."""
        from skep.client.membership import Membership

        return Membership(self._caller)

    @cached_property
    def jobs(self) -> Jobs:
        """Operations on jobs."""
        from skep.client.jobs import Jobs

        return Jobs(self._caller)

    @cached_property
    def runs(self) -> Runs:
        """Operations on one-off runs."""
        from skep.client.runs import Runs

        return Runs(self._caller)

    @cached_property
    def volumes(self) -> Volumes:
        """Operations on volumes."""
        from skep.client.volumes import Volumes

        return Volumes(self._caller)

    @cached_property
    def moves(self) -> Moves:
        """Operations that move volumes."""
        from skep.client.moves import Moves

        return Moves(self._caller)

    @cached_property
    def operations(self) -> Operations:
        """Long-running operations."""
        from skep.client.operations import Operations

        return Operations(self._caller)

    @cached_property
    def images(self) -> Images:
        """Operations on images."""
        from skep.client.images import Images

        return Images(self._caller)

    @cached_property
    def git(self) -> GitSources:
        """Operations on stacks that follow a Git repository."""
        from skep.client.git_sources import GitSources

        return GitSources(self._caller)

    @cached_property
    def history(self) -> History:
        """Historical metrics."""
        from skep.client.history import History

        return History(self._caller)

    @cached_property
    def notifications(self) -> Notifications:
        """Operations on notifications."""
        from skep.client.notifications import Notifications

        return Notifications(self._caller)

    @cached_property
    def users(self) -> Users:
        """Operations on users."""
        from skep.client.users import Users

        return Users(self._caller)

    @cached_property
    def autolock(self) -> Autolock:
        """Operations on the unlock key."""
        from skep.client.autolock import Autolock

        return Autolock(self._caller)

    @cached_property
    def reboots(self) -> Reboots:
        """Operations that reboot nodes."""
        from skep.client.reboots import Reboots

        return Reboots(self._caller)

    @cached_property
    def restores(self) -> Restores:
        """Operations that restore and verify backups."""
        from skep.client.restores import Restores

        return Restores(self._caller)

    @cached_property
    def backup_policy(self) -> ClusterBackupPolicy:
        """Operations on the cluster's backup policy and recovery key."""
        from skep.client.backup_policy import ClusterBackupPolicy

        return ClusterBackupPolicy(self._caller)

    @cached_property
    def backups(self) -> Backups:
        """Operations on backups."""
        from skep.client.backups import Backups

        return Backups(self._caller)

    @cached_property
    def backup_destinations(self) -> BackupDestinations:
        """Operations on backup destinations."""
        from skep.client.destinations import BackupDestinations

        return BackupDestinations(self._caller)

    async def __aenter__(self) -> Cluster:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self) -> None:
        """Close all connections. Safe to call more than once."""
        await self._caller.close()

    async def info(
        self, *, allow_stale: bool = False, deadline_s: float | None = None
    ) -> GetClusterResponse:
        """Return information about the cluster.

        Args:
            allow_stale: Read from the connected manager's local state, which may be out of date.
                This works without a leader.
            deadline_s: Deadline for this call, including retries. Defaults to the client's
                deadline.

        Returns:
            The cluster's settings, manager addresses, leader, Raft term, and last committed
                version.

        Raises:
            Unavailable: No manager could serve the request before the deadline.
        """
        request = GetClusterRequest(allow_stale=allow_stale)
        return await self._caller.call(
            "GetCluster", request, GetClusterResponse, deadline_s=deadline_s
        )

    async def status(self) -> ClusterStatus:
        """Return the status of the managers, the production checklist and the failover estimate.

        This works without a leader.

        Returns:
            The managers and every item of the checklist. An item's result is unknown if the caller
                may not read its evidence, or if there is none.

        Raises:
            Unavailable: No manager responded before the deadline.
        """
        from skep.domain.messages.checklist import ClusterStatus, GetClusterStatusRequest

        return await self._caller.call("GetClusterStatus", GetClusterStatusRequest(), ClusterStatus)

    @cached_property
    def recovery(self) -> Recovery:
        """Operations on a cluster that was restored from a backup."""
        from skep.client.recovery import Recovery

        return Recovery(self._caller)

    async def update(  # noqa: PLR0913 - one keyword per setting
        self,
        *,
        name: str | None = None,
        processes: ProcessPolicy | None = None,
        node_timeout_s: float | None = None,
        ingress_subnet: str | None = None,
        mesh_mtu: int | None = None,
        checks_images: bool | None = None,
        public_listeners: bool | None = None,
        log_max_age_s: float | None = None,
        log_max_size_bytes: int | None = None,
        allow_published: str | None = None,
    ) -> ClusterRow:
        """Update the cluster's settings. Omitted settings are unchanged.

        Args:
            name: What users call the cluster, such as "production".
            processes: Who may run processes directly on nodes, without a container.
            node_timeout_s: How long a node may be silent before it is marked down and its tasks
                are replaced, from 6 to 600 seconds.
            ingress_subnet: A new subnet for the ingress network, or "auto" for one that no node
                uses. This closes the connections to published ports. Tasks keep running.
            mesh_mtu: The MTU of a mesh's tunnel, in bytes.
            checks_images: Whether the leader checks registries for newer images.
            public_listeners: Whether managers serve the web UI and the Docker API on public
                addresses. Turning this off closes their connections.
            log_max_age_s: How long nodes retain the logs of removed tasks. 0 retains none.
            log_max_size_bytes: The compressed size of the retained logs on each node. 0 retains
                none. Lowering either limit deletes the logs that exceed it.
            allow_published: Who may connect to published ports, besides nodes and tasks: "all",
                "none", or networks and ports that stay open, such as "203.0.113.0/24,25".

        Returns:
            The updated cluster object. Nodes apply network settings in the background.

        Raises:
            InvalidArgument: A value is malformed or out of range.
            FailedPrecondition: The subnet, the MTU or the limit would not work on one of the nodes.
            PermissionDenied: The caller is not an admin.
        """
        request = UpdateClusterRequest(
            request_id=self._caller.ids.new_id(),
            name=name,
            processes=processes,
            node_timeout_ns=None if node_timeout_s is None else int(node_timeout_s * SECOND_NS),
            ingress_subnet=ingress_subnet,
            mesh_mtu=mesh_mtu,
            checks_images=checks_images,
            public_listeners=public_listeners,
            log_max_age_ns=None if log_max_age_s is None else int(log_max_age_s * SECOND_NS),
            log_max_size_bytes=log_max_size_bytes,
            allow_published=allow_published,
        )
        if allow_published is not None:
            # A leader that runs 0.4.0 would ignore the field.
            await self._caller.check_upgraded()
        return await self._caller.call("UpdateCluster", request, ClusterRow)

    def watch(
        self, *, from_version: int | None = None, kinds: Sequence[str] = ()
    ) -> AsyncGenerator[WatchEvent, None]:
        """Stream changes to objects, in commit order and exactly once.

        The stream continues until the caller stops iterating. If it breaks, it resumes on another
        manager.

        Args:
            from_version: Start after this version. Defaults to the current version.
            kinds: Object kinds to watch: "node", "service", "task", "stack", "network", "config" or
                "secret". Defaults to all kinds.

        Yields:
            One event per change. An event without an object is a bookmark: all changes up to its
                version have been sent. An event with `is_resync` means that changes were missed,
                because the cluster retains only recent ones. List the objects again in that
                case; subsequent events are newer than the resync event's version.

        Raises:
            InvalidArgument: A kind is unknown, or `from_version` is negative.
            Unavailable: No manager accepted the stream before the client's deadline.

        Example:
            snapshot = await cluster.services.snapshot()
            async for event in cluster.watch(from_version=snapshot.version, kinds=["service"]):
                if event.service is not None:
                    print(event.action, event.service.name)
        """
        from skep.client import streams

        return streams.watch(self._caller, from_version, tuple(kinds))

    def events(self) -> AsyncGenerator[Change, None]:
        """Stream human-readable cluster events, like `skep events`.

        The stream starts now and continues until the caller stops iterating.

        Yields:
            One event for each notable change, such as a crash, an update, or a lost node.

        Raises:
            Unavailable: No manager accepted the stream before the client's deadline.
        """
        from skep.client import events

        return events.follow(self)

    def logs(  # noqa: PLR0913 - all but two are options
        self,
        services: Sequence[str] = (),
        tasks: Sequence[TaskId | str] = (),
        *,
        tail: int | None = None,
        since_ns: int | None = None,
        follow: bool = False,
        include_replaced: bool = False,
        stacks: Sequence[str] = (),
        pattern: str = "",
        until_ns: int | None = None,
        revision: int | None = None,
    ) -> AsyncGenerator[LogEvent, None]:
        """Stream the logs of services, tasks or stacks, including those of removed tasks.

        If the stream breaks, it resumes on another manager without losing or repeating lines.

        Args:
            services: Names or IDs of services.
            tasks: Names or IDs of tasks.
            tail: Return only this many of the latest lines from each current task.
            since_ns: Return only lines from this Unix time on, in nanoseconds.
            follow: Keep streaming new lines, including lines from tasks and services that are added
                later, until the caller stops iterating.
            include_replaced: With `tail`, also include tasks that have exited and been replaced.
            stacks: Names or IDs of stacks. Selects all of their services.
            pattern: Return only lines that match this regular expression, in RE2 syntax.
            until_ns: Return only lines from before this Unix time, in nanoseconds.
            revision: Return only the logs of this revision of the one selected service or stack.

        Yields:
            Batches of log lines. Without `follow`, they are ordered by the time of their first
                line. An event with a `problem` reports logs that cannot be read.

        Raises:
            NotFound: A service, task or stack does not exist.
            InvalidArgument: Nothing or too much is selected, or a filter is invalid.
            Unavailable: No manager could read the logs before the client's deadline, or there are
                too many readers.

        Example:
            async for event in cluster.logs(["web"], tail=10):
                for line in event.lines:
                    print(line)
        """
        from skep.client import streams
        from skep.domain.messages.logs import ReadLogsRequest

        request = ReadLogsRequest(
            services=tuple(services),
            tasks=tuple(tasks),
            tail=tail,
            since_ns=since_ns,
            follow=follow,
            include_replaced=include_replaced,
            stacks=tuple(stacks),
            pattern=pattern,
            until_ns=until_ns,
            revision=revision,
        )
        return streams.logs(self._caller, request)

    def backup(self, *, passphrase: str = "") -> AsyncGenerator[bytes, None]:
        """Stream a backup of the entire cluster database, including secrets.

        The backup is a consistent snapshot that contains every write acknowledged before the call.
        Use it with `skep cluster restore`.

        Args:
            passphrase: If set, encrypt the backup with this passphrase.

        Yields:
            Consecutive chunks of the backup file.

        Raises:
            Unavailable: The stream was interrupted. Discard the chunks received so far.
            PermissionDenied: The caller is not an admin.
        """
        from skep.client import streams

        return streams.backup(self._caller, passphrase)

    @property
    def manager_address(self) -> str:
        """The address of the manager that the client is currently using."""
        return self._caller.current

    @property
    def clock(self) -> Clock:
        """The clock that the client uses for deadlines."""
        return self._caller.clock

    async def wait_converged(  # noqa: PLR0913 - all but one are options
        self,
        refs: Refs | None = None,
        *,
        timeout_s: float,
        stack: str | None = None,
        stable_s: float = 0.0,
        progress: Progress | None = None,
        pause_for_budget: bool = False,
    ) -> tuple[ServiceView, ...]:
        """Wait until services have converged to their specs or have completed.

        The wait covers any update in progress, including its monitor period. Each `WaitError`
        carries the last observed state of the services.

        Args:
            refs: Names or IDs of the services, or a mapping from each to the revision to wait for.
                The default revision is the service's revision when the wait starts. If omitted,
                wait for all services in `stack` or in the cluster.
            timeout_s: How long to wait. A timeout does not cancel the update.
            stack: If `refs` is omitted, wait only for the services of this stack.
            stable_s: How long the services must stay converged.
            progress: Called with the services after each poll, and awaited if it is a coroutine.
            pause_for_budget: Restart the timeout while a disruption budget blocks progress.

        Returns:
            The services. Each has converged, or has a manual release that `is_awaiting_promotion`.

        Raises:
            RolledBack: The awaited revision was rolled back.
            UpdatePaused: The update or its rollback failed and is paused, or an automatic release
                has paused. The subclass `NoEvidence` means that it has not failed.
            TasksFailed: Tasks failed and are no longer restarted.
            Superseded: A newer spec replaced the awaited revision, or the service is being removed.
            NotConverged: The services did not converge within `timeout_s`.
            NotFound: A service or the stack does not exist.
            Unavailable: No manager responded during the entire wait.

        Example:
            service = await cluster.services.scale("web", 5)
            await cluster.wait_converged({service.id: service.revision}, timeout_s=60)
        """
        waiter = ServiceWaiter(refs, stable_s)
        deadline = self._caller.clock.now() + timeout_s
        while True:
            remaining_s = deadline - self._caller.clock.now()
            if remaining_s <= 0:
                raise waiter.timeout_error(timeout_s)
            try:
                views = await self._read_views(
                    None if refs is None else list(refs), stack, remaining_s
                )
            except (Unavailable, OutcomeUnknown):
                if not waiter.views:
                    raise
                continue
            if progress is not None and (awaitable := progress(views)) is not None:
                await awaitable
            if waiter.is_done(views, self._caller.clock.now()):
                return views
            if pause_for_budget and budget_waits(views):
                deadline = self._caller.clock.now() + timeout_s
            remaining_s = deadline - self._caller.clock.now()
            await self._caller.clock.sleep(min(POLL_INTERVAL_S, max(0.0, remaining_s)))

    async def wait_removed(
        self, names: Sequence[str], *, timeout_s: float, progress: Progress | None = None
    ) -> None:
        """Wait until services and their tasks have been removed.

        Args:
            names: Names or full IDs of the services.
            timeout_s: How long to wait.
            progress: Called with the remaining services after each poll, and awaited if it is a
                coroutine.

        Raises:
            NotConverged: A service still exists after `timeout_s`.
        """
        clock = self._caller.clock
        deadline = clock.now() + timeout_s
        refs = set(names)
        while True:
            remaining_s = deadline - clock.now()
            views = await self.services.list(deadline_s=max(remaining_s, POLL_INTERVAL_S))
            remaining = tuple(v for v in views if {v.service.id, v.service.name} & refs)
            if not remaining:
                return
            if progress is not None and (awaitable := progress(remaining)) is not None:
                await awaitable
            if remaining_s <= 0:
                remaining_names = ", ".join(view.service.name for view in remaining)
                raise NotConverged(
                    f"not removed after {timeout_s:g} s: {remaining_names}", remaining
                )
            await clock.sleep(min(POLL_INTERVAL_S, remaining_s))

    async def wait_drained(
        self,
        refs: Sequence[str],
        *,
        timeout_s: float,
        job_timeout_s: float | None = None,
        progress: Callable[[tuple[Task, ...]], Awaitable[None] | None] | None = None,
        pause_for_budget: bool = False,
    ) -> None:
        """Wait until nodes have no remaining tasks, other than the ingress router.

        This includes waiting for the moves of relative mounts that a drain has started.

        Args:
            refs: Names or IDs of the nodes.
            timeout_s: How long to wait.
            job_timeout_s: How long to wait for job tasks, which are allowed to finish on a drained
                node. Defaults to `timeout_s`.
            progress: Called with all unfinished tasks in the cluster, except ingress routers, after
                each poll, and awaited if it is a coroutine.
            pause_for_budget: Restart the timeout while a disruption budget blocks progress.

        Raises:
            NotFound: A node does not exist.
            NotConverged: Tasks remain after the timeout. The message lists them.
        """
        from skep.explain.drains import drain_text, without_routers

        clock = self._caller.clock
        started_at = clock.now()
        job_timeout_s = timeout_s if job_timeout_s is None else job_timeout_s
        nodes = {node.id: node for node in [await self.nodes.get(ref) for ref in refs]}
        while True:
            # Completed tasks stay listed until their service changes.
            tasks = tuple([task for task in await self.tasks.list() if not task.is_terminal])
            views = await self.services.list() if any(t.node_id in nodes for t in tasks) else ()
            tasks = without_routers(tasks, views)
            if progress is not None and (awaitable := progress(tasks)) is not None:
                await awaitable
            remaining = [task for task in tasks if task.node_id in nodes]
            if not remaining:
                return await self._wait_for_drain_moves(nodes, clock.now() + timeout_s)
            waits = budget_waits(views)
            if pause_for_budget and any(task.service_id in waits for task in remaining):
                started_at = clock.now()
            limit_s = min(job_timeout_s if task.run else timeout_s for task in remaining)
            remaining_s = started_at + limit_s - clock.now()
            if remaining_s <= 0:
                details = "; ".join(
                    f"{nodes[task.node_id].name}: "
                    + drain_text(nodes[task.node_id], tasks, [task], waits)
                    for task in remaining[:NAMED_LIMIT]
                    if task.node_id is not None
                )
                more = (
                    f" and {len(remaining) - NAMED_LIMIT} more"
                    if len(remaining) > NAMED_LIMIT
                    else ""
                )
                raise NotConverged(f"not drained after {limit_s:g} s: {details}{more}")
            await clock.sleep(min(POLL_INTERVAL_S, remaining_s))

    async def _wait_for_drain_moves(self, node_ids: Collection[str], deadline_at: float) -> None:
        clock = self._caller.clock
        while True:
            operations = await self.operations.list()
            moves = [row for row in operations if any(map(row.is_part_of_drain, node_ids))]
            if not moves:
                return
            if clock.now() >= deadline_at:
                raise NotConverged(f"not drained: the {moves[0].title} has not finished")
            await clock.sleep(POLL_INTERVAL_S)

    async def _read_views(
        self, refs: Sequence[str] | None, stack: str | None, deadline_s: float
    ) -> tuple[ServiceView, ...]:
        if refs is None:
            return await self.services.list(stack=stack, deadline_s=deadline_s)
        return tuple([await self.services.get(ref, deadline_s=deadline_s) for ref in refs])


async def tail_task_logs(
    cluster: Cluster, task_id: TaskId, count: int
) -> tuple[list[LogLine], str]:
    """Return a task's last `count` log lines, oldest first, and any read errors as text.

    The secrets of the task's variables are redacted. This waits at most 10 seconds and never
    raises, because the caller is already reporting a more important error.
    """
    from skep.client import streams
    from skep.domain.messages.logs import ReadLogsRequest

    lines: list[LogLine] = []
    problems: list[str] = []

    async def read() -> None:
        request = ReadLogsRequest(tasks=(task_id,), tail=count, hide_secrets=True)
        async with aclosing(streams.logs(cluster._caller, request)) as events:
            async for event in events:
                lines.extend(event.lines)
                del lines[:-count]
                problems.extend([event.problem] if event.problem else [])

    try:
        await cluster.clock.within(LAST_LINES_DEADLINE_S, read())
    except TimeoutError:
        problems.append(f"timed out after {LAST_LINES_DEADLINE_S:g} s")
    except ClientError as error:
        problems.append(str(error))
    return lines, "; ".join(problems)


def get_caller(cluster: Cluster) -> Caller:
    """Return the object that holds the state of a client's connections."""
    return cluster._caller


def on_first_write(cluster: Cluster, callback: Callable[[], Awaitable[None]]) -> None:
    """Register a function to await once, before the first call that can change the cluster.

    The function may read from the cluster. If it raises, that call is not sent.
    """
    cluster._caller.on_first_write = callback


async def prepare_write(cluster: Cluster) -> None:
    """Run the `on_first_write` function now, unless it has already run."""
    await cluster._caller.prepare_write()
