"""The client for programs without an event loop: the same calls, blocking.

    with skep.client.sync.connect(["127.32.0.1:7410"]) as cluster:
        service = cluster.services.create(spec)
        cluster.wait_converged([service.id], timeout_s=60)
        for event in cluster.watch():
            ...

Names, arguments, results and errors are those of `skep.client`. Any number of threads may use a
connection at once, also those of a program that runs an event loop, but it doesn't survive a fork.
It is one background thread, which ends with `close` or with the program. Ctrl-C interrupts a call
and cancels it. Callbacks (`edit`, `progress`) run in the caller's thread. Iterators are generators:
leaving the `for` loop closes their stream. A closed connection, and one used across a fork, raises
RuntimeError.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import AsyncIterator, Callable, Coroutine, Generator, Sequence
from types import TracebackType
from typing import Any, Concatenate, Generic, ParamSpec, TypeVar

from skep.client import (
    autolock,
    cluster,
    execution,
    history,
    images,
    jobs,
    managers,
    membership,
    objects,
    people,
    stacks,
)
from skep.client import storage as files
from skep.client.adapters.thread import LoopThread
from skep.client.cluster import DEADLINE_S
from skep.client.env import ClientEnv
from skep.domain.messages.execution import ExecSpec

A = TypeVar("A")
P = ParamSpec("P")
T = TypeVar("T")


class Blocking(Generic[A]):
    """The blocking form of a part of the client: `A` is the asynchronous one."""

    def __init__(self, inner: A, loop: LoopThread) -> None:
        self._inner = inner
        self._loop = loop


def blocking(
    method: Callable[Concatenate[A, P], Coroutine[Any, Any, T]], *, callback: str = ""
) -> Callable[Concatenate[Blocking[A], P], T]:
    """The blocking form of a method. Its argument `callback` is called in the caller's thread."""
    signature = inspect.signature(method)

    @functools.wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **named: P.kwargs) -> T:
        given = signature.bind(self._inner, *args, **named)
        function = given.arguments.get(callback)
        if function is None:
            return self._loop.run(method(self._inner, *args, **named))

        def start(ask: Callable[[Any], Any]) -> Coroutine[Any, Any, T]:
            given.arguments[callback] = ask
            return method(*given.args, **given.kwargs)

        return self._loop.run_calling(start, function)

    return call


def iterating(
    method: Callable[Concatenate[A, P], AsyncIterator[T]],
) -> Callable[Concatenate[Blocking[A], P], Generator[T, None, None]]:
    """The blocking form of a method that streams."""

    @functools.wraps(method)
    def call(self: Blocking[A], /, *args: P.args, **named: P.kwargs) -> Generator[T, None, None]:
        return self._loop.iterate(method(self._inner, *args, **named))

    return call


class Nodes(Blocking[objects.Nodes]):
    """The machines of the cluster."""

    get = blocking(objects.Nodes.get)
    list = blocking(objects.Nodes.list)
    engines = blocking(objects.Nodes.engines)
    snapshot = blocking(objects.Nodes.snapshot)
    update = blocking(objects.Nodes.update)
    upgrade = blocking(objects.Nodes.upgrade)
    remove = blocking(objects.Nodes.remove)
    accept_duplicate = blocking(objects.Nodes.accept_duplicate)
    dismiss_duplicate = blocking(objects.Nodes.dismiss_duplicate)


class Services(Blocking[objects.Services]):
    """Services: specs that the cluster keeps running."""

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
    history = blocking(objects.Services.history)
    why = blocking(objects.Services.why)
    scene = blocking(objects.Services.scene)
    remove = blocking(objects.Services.remove)


class Execution(Blocking[execution.Execution]):
    """A program that runs inside a task. Closing this before its end kills it."""

    send = blocking(execution.Execution.send)
    end_input = blocking(execution.Execution.end_input)
    resize = blocking(execution.Execution.resize)
    receive = blocking(execution.Execution.receive)
    close = blocking(execution.Execution.close)

    @property
    def exit_code(self) -> int | None:
        """The exit code; None before the program has ended."""
        return self._inner.exit_code


class Tasks(Blocking[objects.Tasks]):
    """Tasks: attempts to run one slot of a service."""

    get = blocking(objects.Tasks.get)
    list = blocking(objects.Tasks.list)
    remove = blocking(objects.Tasks.remove)
    restart = blocking(objects.Tasks.restart)
    exec = blocking(objects.Tasks.exec)

    def start_exec(self, ref: str, spec: ExecSpec) -> Execution:
        """Start a program inside a running task on any node, for exchanging input and output. Close
        it at the end. Raises NotFound, Refused (the task doesn't run, the program can't be started)
        and Unavailable when nothing was done."""
        return Execution(self._loop.run(self._inner.start_exec(ref, spec)), self._loop)


class Jobs(Blocking[jobs.Jobs]):
    """Jobs, their runs and schedules."""

    list = blocking(jobs.Jobs.list)
    start = blocking(jobs.Jobs.start)
    wait = blocking(jobs.Jobs.wait)
    pause = blocking(jobs.Jobs.pause)
    resume = blocking(jobs.Jobs.resume)


class Stacks(Blocking[stacks.Stacks]):
    """Stacks: named sets of services, deployed together."""

    get = blocking(stacks.Stacks.get)
    list = blocking(stacks.Stacks.list)
    snapshot = blocking(stacks.Stacks.snapshot)
    deploy = blocking(stacks.Stacks.deploy)
    release = blocking(stacks.Stacks.release)
    plan = blocking(stacks.Stacks.plan)
    deploy_file = blocking(stacks.Stacks.deploy_file)
    history = blocking(stacks.Stacks.history)
    rollback = blocking(stacks.Stacks.rollback)
    list_downgrades = blocking(stacks.Stacks.list_downgrades)
    whole = blocking(stacks.Stacks.whole)
    overview = blocking(stacks.Stacks.overview)
    why = blocking(stacks.Stacks.why)
    wait = blocking(stacks.Stacks.wait, callback="progress")
    remove = blocking(stacks.Stacks.remove)


class Networks(Blocking[objects.Networks]):
    """Networks, which connect tasks and isolate them."""

    get = blocking(objects.Networks.get)
    list = blocking(objects.Networks.list)
    create = blocking(objects.Networks.create)
    update = blocking(objects.Networks.update)
    remove = blocking(objects.Networks.remove)
    diagnose = blocking(objects.Networks.diagnose)


class Configs(Blocking[files.Configs]):
    """Configs: immutable data that every user may read."""

    get = blocking(files.Configs.get)
    list = blocking(files.Configs.list)
    create = blocking(files.Configs.create)
    remove = blocking(files.Configs.remove)


class Secrets(Blocking[files.Secrets]):
    """Secrets: immutable data that only the tasks using it can read."""

    get = blocking(files.Secrets.get)
    list = blocking(files.Secrets.list)
    create = blocking(files.Secrets.create)
    remove = blocking(files.Secrets.remove)


class Registries(Blocking[files.Registries]):
    """Logins of nodes to image registries."""

    list = blocking(files.Registries.list)
    login = blocking(files.Registries.login)
    logout = blocking(files.Registries.logout)


class Volumes(Blocking[files.Volumes]):
    """Named volumes, as managers know them, and their files."""

    get = blocking(files.Volumes.get)
    list = blocking(files.Volumes.list)
    create = blocking(files.Volumes.create)
    remove = blocking(files.Volumes.remove)
    enable_shared = blocking(files.Volumes.enable_shared)
    shared = blocking(files.Volumes.shared)
    backup = iterating(files.Volumes.backup)
    restore = blocking(files.Volumes.restore)
    measure = blocking(files.Volumes.measure)
    renew = blocking(files.Volumes.renew)


class History(Blocking[history.History]):
    """The history that managers keep: the last hour in steps of 5 seconds, and 14 days in steps of
    15 minutes."""

    get = blocking(history.History.get)


class Images(Blocking[images.Images]):
    """The cluster's own images."""

    list = blocking(images.Images.list)
    remove = blocking(images.Images.remove)


class People(Blocking[people.People]):
    """Users. Their private keys stay with the caller: managers get public keys (PEM, P-256)."""

    list = blocking(people.People.list)
    create = blocking(people.People.create)
    set_quota = blocking(people.People.set_quota)
    rotate = blocking(people.People.rotate)
    renew = blocking(people.People.renew)
    rights = blocking(people.People.rights)
    remove = blocking(people.People.remove)
    audit = blocking(people.People.audit)
    page_link = blocking(people.People.page_link)


class Autolock(Blocking[autolock.Autolock]):
    """Autolock: encryption of managers' disks with an unlock key."""

    unlock_key = blocking(autolock.Autolock.unlock_key)
    turn_on = blocking(autolock.Autolock.turn_on)
    turn_off = blocking(autolock.Autolock.turn_off)
    rotate = blocking(autolock.Autolock.rotate)


class Managers(Blocking[managers.Managers]):
    """The managers, which hold the cluster's database."""

    list = blocking(managers.Managers.list)
    snapshot = blocking(managers.Managers.snapshot)
    get = blocking(managers.Managers.get)
    add = blocking(managers.Managers.add)
    remove = blocking(managers.Managers.remove)
    transfer_leadership = blocking(managers.Managers.transfer_leadership)


class Membership(Blocking[membership.Membership]):
    """Join tokens, roles of nodes, and the certificate authority."""

    join_token = blocking(membership.Membership.join_token)
    set_role = blocking(membership.Membership.set_role)
    authority = blocking(membership.Membership.authority)
    rotate_root = blocking(membership.Membership.rotate_root)


class Cluster(Blocking[cluster.Cluster]):
    """The control API. Every method may raise `ClientError`."""

    info = blocking(cluster.Cluster.info)
    update = blocking(cluster.Cluster.update)
    watch = iterating(cluster.Cluster.watch)
    events = iterating(cluster.Cluster.events)
    logs = iterating(cluster.Cluster.logs)
    backup = iterating(cluster.Cluster.backup)
    wait_converged = blocking(cluster.Cluster.wait_converged, callback="progress")
    wait_removed = blocking(cluster.Cluster.wait_removed)
    wait_drained = blocking(cluster.Cluster.wait_drained, callback="progress")

    def __init__(self, inner: cluster.Cluster, loop: LoopThread) -> None:
        super().__init__(inner, loop)
        self.nodes = Nodes(inner.nodes, loop)
        self.managers = Managers(inner.managers, loop)
        self.membership = Membership(inner.membership, loop)
        self.services = Services(inner.services, loop)
        self.tasks = Tasks(inner.tasks, loop)
        self.jobs = Jobs(inner.jobs, loop)
        self.stacks = Stacks(inner.stacks, loop)
        self.networks = Networks(inner.networks, loop)
        self.configs = Configs(inner.configs, loop)
        self.secrets = Secrets(inner.secrets, loop)
        self.registries = Registries(inner.registries, loop)
        self.volumes = Volumes(inner.volumes, loop)
        self.images = Images(inner.images, loop)
        self.history = History(inner.history, loop)
        self.people = People(inner.people, loop)
        self.autolock = Autolock(inner.autolock, loop)

    @property
    def manager_address(self) -> str:
        """The address of the manager that this client calls, until that one fails."""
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
        """Give the connections back; idempotent."""
        self._loop.close()


def connect(
    addresses: Sequence[str] | None = None,
    *,
    identity: str = "",
    deadline_s: float = DEADLINE_S,
    env: ClientEnv | None = None,
) -> Cluster:
    """A client of the cluster, for use as `with connect(...) as cluster:`. The arguments, and what
    it raises, are those of `skep.client.connect`."""
    inner = cluster.connect(addresses, identity=identity, deadline_s=deadline_s, env=env)
    return Cluster(inner, LoopThread(inner.close))
