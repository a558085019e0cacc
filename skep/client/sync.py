"""A blocking version of the client, for code without an event loop.

Example:
    with skep.client.sync.connect(["127.32.0.1:7410"]) as cluster:
        service = cluster.services.create(spec)
        cluster.wait_converged([service.id], timeout_s=60)
        for event in cluster.watch():
            print(event)

Methods, arguments, results and errors are the same as in `skep.client`. The methods also share its
docstrings, so omit `await` and `async` from their examples.

A connection is thread-safe, and can be used from a thread that runs an event loop. It uses one
background thread, which stops on `close` or at process exit. Ctrl-C cancels the current call.
Callbacks (`edit`, `progress`) run in the calling thread. Streams are generators, and leaving the
`for` loop closes them. Using a connection after `close` or after a fork raises RuntimeError.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Sequence
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from skep.client import (
    attachment,
    autolock,
    backup_policy,
    backups,
    budgets,
    cluster,
    destinations,
    execution,
    forwarding,
    git_sources,
    history,
    images,
    jobs,
    managers,
    membership,
    moves,
    notifications,
    objects,
    operations,
    reboots,
    recovery,
    restores,
    runs,
    stacks,
    users,
    volumes,
)
from skep.client import storage as files
from skep.client.adapters.thread import LoopThread
from skep.client.cluster import DEADLINE_S
from skep.client.env import ClientEnv
from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.domain.messages.oneoffs import OneOffSpec, OneOffView

A = TypeVar("A")
A_co = TypeVar("A_co", covariant=True)
P = ParamSpec("P")
T = TypeVar("T")


class Blocking(Generic[A_co]):
    """A blocking wrapper around an async client object of type `A_co`."""

    def __init__(self, inner: A_co, loop: LoopThread) -> None:
        self._inner = inner
        self._loop = loop


def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]], *, callback: str = ""
) -> Callable[Concatenate[Blocking[A], P], T]:
    """Wrap an async method. The argument named by `callback` runs in the calling thread."""
    signature = inspect.signature(method)

    @functools.wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **kwargs: P.kwargs) -> T:
        bound = signature.bind(self._inner, *args, **kwargs)
        function = bound.arguments.get(callback)
        if function is None:
            return self._loop.run(method(self._inner, *args, **kwargs))

        def start(ask: Callable[[Any], Any]) -> Coroutine[Any, Any, T]:
            bound.arguments[callback] = ask
            return method(*bound.args, **bound.kwargs)

        return self._loop.run_with_callback(start, function)

    return call


def iterating(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[Blocking[A], P], Generator[T, None, None]]:
    """Wrap an async streaming method as a blocking generator."""

    @functools.wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **named: P.kwargs) -> Generator[T, None, None]:
        return self._loop.iterate(method(self._inner, *args, **named))

    return call


class Nodes(Blocking[objects.Nodes]):
    """Operations on the cluster's nodes."""

    get = blocking(objects.Nodes.get)
    list = blocking(objects.Nodes.list)
    engines = blocking(objects.Nodes.engines)
    snapshot = blocking(objects.Nodes.snapshot)
    update = blocking(objects.Nodes.update)
    upgrade = blocking(objects.Nodes.upgrade)
    upload_package = blocking(objects.Nodes.upload_package)
    remove = blocking(objects.Nodes.remove)
    accept_duplicate = blocking(objects.Nodes.accept_duplicate)
    dismiss_duplicate = blocking(objects.Nodes.dismiss_duplicate)


class Services(Blocking[objects.Services]):
    """Operations on services."""

    get = blocking(objects.Services.get)
    list = blocking(objects.Services.list)
    snapshot = blocking(objects.Services.snapshot)
    create = blocking(objects.Services.create)
    update = blocking(objects.Services.update)
    change = blocking(objects.Services.change, callback="edit")
    run = blocking(objects.Services.run)
    scale = blocking(objects.Services.scale)
    restart = blocking(objects.Services.restart)
    rollback = blocking(objects.Services.rollback)
    promote = blocking(objects.Services.promote)
    abort = blocking(objects.Services.abort)
    history = blocking(objects.Services.history)
    why = blocking(objects.Services.why)
    diagnosis_input = blocking(objects.Services.diagnosis_input)
    remove = blocking(objects.Services.remove)


class Execution(Blocking[execution.Execution]):
    """A command running in a task. Closing the execution kills the command if it is still
    running.
    """

    send = blocking(execution.Execution.send)
    end_input = blocking(execution.Execution.end_input)
    resize = blocking(execution.Execution.resize)
    receive = blocking(execution.Execution.receive)
    close = blocking(execution.Execution.close)

    @property
    def exit_code(self) -> int | None:
        """The exit code, or None while the command is running."""
        return self._inner.exit_code


class Connection(Blocking[forwarding.Connection]):
    """A TCP connection to a task. Each direction can be closed separately."""

    send = blocking(forwarding.Connection.send)
    end_input = blocking(forwarding.Connection.end_input)
    receive = blocking(forwarding.Connection.receive)
    wait_closed = blocking(forwarding.Connection.wait_closed)
    close = blocking(forwarding.Connection.close)


class Attachment(Blocking[attachment.Attachment]):
    """The standard streams of a run. If it is closed first, the run is stopped within seconds.

    Attributes:
        run: The run, as it was before it started.
    """

    send = blocking(attachment.Attachment.send)
    end_input = blocking(attachment.Attachment.end_input)
    resize = blocking(attachment.Attachment.resize)
    receive = blocking(attachment.Attachment.receive)
    close = blocking(attachment.Attachment.close)

    @property
    def run(self) -> OneOffView:
        """The run, as it was before it started."""
        return self._inner.run


class Tasks(Blocking[objects.Tasks]):
    """Operations on tasks. A task is one attempt to run a slot of a service."""

    get = blocking(objects.Tasks.get)
    list = blocking(objects.Tasks.list)
    remove = blocking(objects.Tasks.remove)
    restart = blocking(objects.Tasks.restart)
    signal = blocking(objects.Tasks.signal)
    processes = blocking(objects.Tasks.processes)
    sample_usage = blocking(objects.Tasks.sample_usage)
    exec = blocking(objects.Tasks.exec)
    copy_from = blocking(objects.Tasks.copy_from)
    copy_to = blocking(objects.Tasks.copy_to)
    read_archive = iterating(objects.Tasks.read_archive)
    write_archive = blocking(objects.Tasks.write_archive)

    def connect(self, ref: str, port: int) -> Connection:
        """Open a TCP connection to a port of a running task, from inside the task's network.

        The port need not be published, and may be bound to the task's loopback address.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            port: The task's TCP port.

        Returns:
            The connection. The caller must close it.

        Raises:
            NotFound: The task does not exist.
            FailedPrecondition: The task is not running or refuses the connection, or a deployer
                requested a port that belongs to the node.
        """
        return Connection(self._loop.run(self._inner.connect(ref, port)), self._loop)

    def start_exec(self, ref: str, spec: ExecSpec) -> Execution:
        """Start an interactive command in a running task.

        Args:
            ref: Name, ID, or unique ID prefix of the task.
            spec: The command and its options.

        Returns:
            A handle for sending input and receiving output. The caller must close it.

        Raises:
            NotFound: The task does not exist.
            InvalidArgument: The command is empty or invalid.
            FailedPrecondition: The task is not running, or the command could not be started.
            Unavailable: The task's node could not be reached. The command was not started.
        """
        return Execution(self._loop.run(self._inner.start_exec(ref, spec)), self._loop)


class Jobs(Blocking[jobs.Jobs]):
    """Operations on jobs, their runs, and their schedules."""

    list = blocking(jobs.Jobs.list)
    start = blocking(jobs.Jobs.start)
    cancel = blocking(jobs.Jobs.cancel)
    wait = blocking(jobs.Jobs.wait)
    pause = blocking(jobs.Jobs.pause)
    resume = blocking(jobs.Jobs.resume)


class Restores(Blocking[restores.Restores]):
    """Starts restores and verifications. `Operations` lists, follows and cancels them."""

    start = blocking(restores.Restores.start)
    verify = blocking(restores.Restores.verify)
    plan_recovery = blocking(restores.Restores.plan_recovery)
    recover = blocking(restores.Restores.recover)


class Runs(Blocking[runs.Runs]):
    """Operations on one-off runs.

    A run has the image, environment, secrets, configs, networks and volumes of a service. It
    receives no traffic and is never restarted. Starting one requires the same permission as exec.
    """

    start = blocking(runs.Runs.start)
    get = blocking(runs.Runs.get)
    list = blocking(runs.Runs.list)
    wait_started = blocking(runs.Runs.wait_started)
    wait = blocking(runs.Runs.wait)
    stop = blocking(runs.Runs.stop)
    remove = blocking(runs.Runs.remove)
    _start_attached = blocking(runs.Runs.start_attached, callback="progress")
    _attach = blocking(runs.Runs.attach, callback="progress")

    def start_attached(
        self,
        service: str,
        spec: OneOffSpec = runs.DEFAULT_COMMAND,
        *,
        size: TerminalSize | None = None,
        progress: Callable[[OneOffView], object] | None = None,
    ) -> Attachment:
        """Start a run whose standard streams are connected to this client.

        Args:
            service: Name, ID, or unique ID prefix of the service.
            spec: The command and its options. Defaults to the service's command.
            size: Initial size of the terminal, if the run has one.
            progress: Called with the run while it is being scheduled and prepared.

        Returns:
            The run's streams. The caller must close them.

        Raises:
            NotFound: The service does not exist.
            InvalidArgument: The spec is invalid.
            FailedPrecondition: As for `start`, or the run could not be scheduled or prepared.
        """
        inner = self._start_attached(service, spec, size=size, progress=progress)
        return Attachment(inner, self._loop)

    def attach(
        self,
        ref: str,
        spec: OneOffSpec = runs.DEFAULT_COMMAND,
        *,
        size: TerminalSize | None = None,
        progress: Callable[[OneOffView], object] | None = None,
    ) -> Attachment:
        """Connect to a run that waits for its client, such as one from `Stacks.deploy`.

        Args:
            ref: The ID of the run.
            spec: The spec that the run was started with.
            size: Initial size of the terminal, if the run has one.
            progress: Called with the run while it is being scheduled and prepared.

        Returns:
            The run's streams. The caller must close them.

        Raises:
            NotFound: The run does not exist.
            FailedPrecondition: The run could not be scheduled or prepared.
        """
        return Attachment(self._attach(ref, spec, size=size, progress=progress), self._loop)


class Stacks(Blocking[stacks.Stacks]):
    """Operations on stacks, which are groups of services that are deployed together."""

    get = blocking(stacks.Stacks.get)
    list = blocking(stacks.Stacks.list)
    snapshot = blocking(stacks.Stacks.snapshot)
    deploy = blocking(stacks.Stacks.deploy)
    release = blocking(stacks.Stacks.release)
    plan = blocking(stacks.Stacks.plan)
    plan_file = blocking(stacks.Stacks.plan_file)
    promote = blocking(stacks.Stacks.promote)
    deploy_file = blocking(stacks.Stacks.deploy_file)
    history = blocking(stacks.Stacks.history)
    service_history = blocking(stacks.Stacks.service_history)
    rollback = blocking(stacks.Stacks.rollback)
    plan_rollback = blocking(stacks.Stacks.plan_rollback)
    status = blocking(stacks.Stacks.status)
    overview = blocking(stacks.Stacks.overview)
    why = blocking(stacks.Stacks.why)
    wait = blocking(stacks.Stacks.wait, callback="progress")
    remove = blocking(stacks.Stacks.remove)
    stop = blocking(stacks.Stacks.stop)
    start = blocking(stacks.Stacks.start)
    restart = blocking(stacks.Stacks.restart)
    down = blocking(stacks.Stacks.down)
    plan_teardown = blocking(stacks.Stacks.plan_teardown)


class GitSources(Blocking[git_sources.GitSources]):
    """Operations on the Git repositories that stacks follow."""

    list = blocking(git_sources.GitSources.list)
    status = blocking(git_sources.GitSources.status)
    get = blocking(git_sources.GitSources.get)
    plan = blocking(git_sources.GitSources.plan)
    follow = blocking(git_sources.GitSources.follow)
    wait = blocking(git_sources.GitSources.wait)
    unfollow = blocking(git_sources.GitSources.unfollow)
    recipient = blocking(git_sources.GitSources.recipient)


class Networks(Blocking[objects.Networks]):
    """Operations on networks, which connect and isolate tasks."""

    get = blocking(objects.Networks.get)
    list = blocking(objects.Networks.list)
    create = blocking(objects.Networks.create)
    update = blocking(objects.Networks.update)
    remove = blocking(objects.Networks.remove)
    diagnose = blocking(objects.Networks.diagnose)


class Configs(Blocking[files.Configs]):
    """Operations on configs, which hold immutable, non-sensitive data."""

    get = blocking(files.Configs.get)
    list = blocking(files.Configs.list)
    create = blocking(files.Configs.create)
    remove = blocking(files.Configs.remove)


class Secrets(Blocking[files.Secrets]):
    """Operations on secrets, which hold immutable data that is exposed only to tasks."""

    get = blocking(files.Secrets.get)
    list = blocking(files.Secrets.list)
    create = blocking(files.Secrets.create)
    remove = blocking(files.Secrets.remove)
    add_domain = blocking(files.Secrets.add_domain)
    remove_domain = blocking(files.Secrets.remove_domain)
    retry_certificates = blocking(files.Secrets.retry_certificates)


class BackupDestinations(Blocking[destinations.BackupDestinations]):
    """Operations on backup destinations. Only admins can change them."""

    add = blocking(destinations.BackupDestinations.add)
    update = blocking(destinations.BackupDestinations.update)
    list = blocking(destinations.BackupDestinations.list)
    usage = blocking(destinations.BackupDestinations.usage)
    remove = blocking(destinations.BackupDestinations.remove)


class Notifications(Blocking[notifications.Notifications]):
    """Operations on notification channels."""

    add = blocking(notifications.Notifications.add)
    status = blocking(notifications.Notifications.status)
    test = blocking(notifications.Notifications.test)
    remove = blocking(notifications.Notifications.remove)


class Registries(Blocking[files.Registries]):
    """Operations on image registry credentials."""

    list = blocking(files.Registries.list)
    login = blocking(files.Registries.login)
    logout = blocking(files.Registries.logout)


class Operations(Blocking[operations.Operations]):
    """Lists, follows and cancels long-running operations."""

    list = blocking(operations.Operations.list)
    get = blocking(operations.Operations.get)
    wait = blocking(operations.Operations.wait, callback="progress")
    cancel = blocking(operations.Operations.cancel)
    plan = blocking(operations.Operations.plan)
    start = blocking(operations.Operations.start)
    schedule = blocking(operations.Operations.schedule)


class Moves(Blocking[moves.Moves]):
    """Operations that move volumes between nodes."""

    start = blocking(moves.Moves.start)
    drain = blocking(moves.Moves.drain)
    plan_drain = blocking(moves.Moves.plan_drain)


class Reboots(Blocking[reboots.Reboots]):
    """Operations that reboot nodes, one at a time."""

    plan = blocking(reboots.Reboots.plan)
    start = blocking(reboots.Reboots.start)


class Volumes(Blocking[volumes.Volumes]):
    """Operations on named volumes and their files."""

    get = blocking(volumes.Volumes.get)
    list = blocking(volumes.Volumes.list)
    create = blocking(volumes.Volumes.create)
    remove = blocking(volumes.Volumes.remove)
    remove_retained = blocking(volumes.Volumes.remove_retained)
    enable_shared = blocking(volumes.Volumes.enable_shared)
    shared = blocking(volumes.Volumes.shared)
    export = iterating(volumes.Volumes.export)
    import_ = blocking(volumes.Volumes.import_, callback="progress")
    measure = blocking(volumes.Volumes.measure)


class Backups(Blocking[backups.Backups]):
    """Operations on backups. A series holds the backups of one copy of a volume."""

    list = blocking(backups.Backups.list)
    start = blocking(backups.Backups.start)
    remove = blocking(backups.Backups.remove)


class History(Blocking[history.History]):
    """Historical metrics: the last hour at 5-second resolution, and 14 days at 15-minute
    resolution.
    """

    get = blocking(history.History.get)


class Images(Blocking[images.Images]):
    """Images in the cluster's built-in registry, and checks of other registries."""

    list = blocking(images.Images.list)
    pull = blocking(images.Images.pull)
    check = blocking(images.Images.check)
    remove = blocking(images.Images.remove)


class Users(Blocking[users.Users]):
    """Operations on users. Managers receive only public keys (PEM, P-256), never private keys."""

    list = blocking(users.Users.list)
    create = blocking(users.Users.create)
    set_quota = blocking(users.Users.set_quota)
    rotate = blocking(users.Users.rotate)
    renew = blocking(users.Users.renew)
    permissions = blocking(users.Users.permissions)
    remove = blocking(users.Users.remove)
    audit = blocking(users.Users.audit)
    create_login_link = blocking(users.Users.create_login_link)


class Budgets(Blocking[budgets.Budgets]):
    """Operations on disruption budgets."""

    override = blocking(budgets.Budgets.override)


class ClusterBackupPolicy(Blocking[backup_policy.ClusterBackupPolicy]):
    """Operations on the policy that backs up all volumes, the database and built-in images."""

    set = blocking(backup_policy.ClusterBackupPolicy.set)
    get = blocking(backup_policy.ClusterBackupPolicy.get)
    remove = blocking(backup_policy.ClusterBackupPolicy.remove)
    recovery_key = blocking(backup_policy.ClusterBackupPolicy.recovery_key)
    confirm_key = blocking(backup_policy.ClusterBackupPolicy.confirm_key)


class Autolock(Blocking[autolock.Autolock]):
    """Operations on autolock, which encrypts the managers' data with an unlock key."""

    unlock_key = blocking(autolock.Autolock.unlock_key)
    enable = blocking(autolock.Autolock.enable)
    disable = blocking(autolock.Autolock.disable)
    rotate = blocking(autolock.Autolock.rotate)


class Recovery(Blocking[recovery.Recovery]):
    """Operations on a cluster that was created with `skep init --restore`."""

    retry = blocking(recovery.Recovery.retry)
    resume = blocking(recovery.Recovery.resume)


class Managers(Blocking[managers.Managers]):
    """Operations on managers, which replicate the cluster's database."""

    list = blocking(managers.Managers.list)
    snapshot = blocking(managers.Managers.snapshot)
    get = blocking(managers.Managers.get)
    add = blocking(managers.Managers.add)
    remove = blocking(managers.Managers.remove)
    transfer_leadership = blocking(managers.Managers.transfer_leadership)


class Membership(Blocking[membership.Membership]):
    """Operations on join tokens, node roles, and the cluster's CA."""

    join_token = blocking(membership.Membership.join_token)
    check_promotion = blocking(membership.Membership.check_promotion)
    set_role = blocking(membership.Membership.set_role)
    authority = blocking(membership.Membership.authority)
    rotate_root = blocking(membership.Membership.rotate_root)


class Cluster(Blocking[cluster.Cluster]):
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

    info = blocking(cluster.Cluster.info)
    status = blocking(cluster.Cluster.status)
    update = blocking(cluster.Cluster.update)
    watch = iterating(cluster.Cluster.watch)
    events = iterating(cluster.Cluster.events)
    logs = iterating(cluster.Cluster.logs)
    backup = iterating(cluster.Cluster.backup)
    wait_converged = blocking(cluster.Cluster.wait_converged, callback="progress")
    wait_removed = blocking(cluster.Cluster.wait_removed, callback="progress")
    wait_drained = blocking(cluster.Cluster.wait_drained, callback="progress")

    def __init__(self, inner: cluster.Cluster, loop: LoopThread) -> None:
        super().__init__(inner, loop)
        self.nodes = Nodes(inner.nodes, loop)
        self.managers = Managers(inner.managers, loop)
        self.membership = Membership(inner.membership, loop)
        self.services = Services(inner.services, loop)
        self.tasks = Tasks(inner.tasks, loop)
        self.jobs = Jobs(inner.jobs, loop)
        self.restores = Restores(inner.restores, loop)
        self.runs = Runs(inner.runs, loop)
        self.stacks = Stacks(inner.stacks, loop)
        self.networks = Networks(inner.networks, loop)
        self.configs = Configs(inner.configs, loop)
        self.secrets = Secrets(inner.secrets, loop)
        self.backup_destinations = BackupDestinations(inner.backup_destinations, loop)
        self.git = GitSources(inner.git, loop)
        self.notifications = Notifications(inner.notifications, loop)
        self.registries = Registries(inner.registries, loop)
        self.moves = Moves(inner.moves, loop)
        self.operations = Operations(inner.operations, loop)
        self.reboots = Reboots(inner.reboots, loop)
        self.volumes = Volumes(inner.volumes, loop)
        self.backups = Backups(inner.backups, loop)
        self.images = Images(inner.images, loop)
        self.history = History(inner.history, loop)
        self.users = Users(inner.users, loop)
        self.recovery = Recovery(inner.recovery, loop)
        self.budgets = Budgets(inner.budgets, loop)
        self.backup_policy = ClusterBackupPolicy(inner.backup_policy, loop)
        self.autolock = Autolock(inner.autolock, loop)

    @property
    def manager_address(self) -> str:
        """The address of the manager that the client is currently using."""
        return self._inner.manager_address

    def __enter__(self) -> Cluster:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close all connections. Safe to call more than once."""
        self._loop.close()


def connect(
    addresses: Sequence[str] | None = None,
    *,
    identity: str = "",
    deadline_s: float = DEADLINE_S,
    ssh_login: bool = True,
    env: ClientEnv | None = None,
) -> Cluster:
    """Create a blocking client for a cluster.

    This does not open a connection, so connection errors are raised by the first call.

    Args:
        addresses: Control API addresses ("host:port") of the managers. One is enough, but listing
            all of them allows failover. Defaults to the cluster that the `skep` command would use.
        identity: Directory with the client's key and certificates. Defaults to the identity of the
            discovered cluster, or to `SKEP_IDENTITY`.
        deadline_s: Default deadline for each call, including retries.
        ssh_login: Log in to SSH servers as needed. Otherwise, use only tunnels that are open.
        env: Replaces gRPC and the real clock, for example in tests. Any `Env` can be used.

    Returns:
        The client. Use it as a context manager, or call `close` when done.

    Raises:
        ValueError: `addresses` is empty.
        Unavailable: `addresses` was omitted and no cluster was found.
        Rejected: The identity directory does not contain an identity.
        RuntimeError: This process was forked after its parent connected to a cluster.

    Example:
        with connect(["10.0.0.1:7410", "10.0.0.2:7410"]) as cluster:
            print(cluster.nodes.list())
    """
    inner = cluster.connect(
        addresses, identity=identity, deadline_s=deadline_s, ssh_login=ssh_login, env=env
    )
    return Cluster(inner, LoopThread(inner.close))
