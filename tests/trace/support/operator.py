"""The command `skep deploy` on a cluster in virtual time.

The command's own code runs, with a client that calls the leader's functions directly. Whatever it
waits for happens while it sleeps.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Coroutine, Mapping
from contextlib import redirect_stderr
from io import StringIO
from typing import Any, TypeVar, cast

from skep.cli.commands.stack import deploy_and_wait
from skep.cli.errors import Exit, Failure
from skep.cli.parser.stack import StackDeployOptions
from skep.client import Cluster
from skep.client.calls import Caller
from skep.client.errors import Unavailable, from_call
from skep.domain.base import NodeId, replace
from skep.domain.messages import control
from skep.domain.messages.files import ListVolumesResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate
from skep.errors import CallError
from skep.manager.control.core import stacks
from skep.manager.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.resources.core.find import find
from skep.manager.resources.core.status import service_view
from skep.manager.stacks.core import stack_updates
from skep.manager.store.core.transaction import Transaction
from skep.stackfile import StackFileError
from tests.order.plays import NAME, read_files
from tests.trace.support.engines import Engines
from tests.trace.support.stage import Stage, at_once

T = TypeVar("T")


class Interrupted(Exception):
    """The command was ended by Ctrl-C."""


class _Clock:
    """Sleeps until the cluster has got on by as much."""

    def __init__(self, engines: Engines, interrupted_at: float | None) -> None:
        self._engines = engines
        self._interrupted_at = interrupted_at

    def now(self) -> float:
        return float(self._engines.stage.clock.now())

    async def sleep(self, delay_s: float) -> None:
        if self._interrupted_at is not None and self.now() >= self._interrupted_at:
            raise Interrupted
        self._engines.advance(delay_s)

    async def within(self, deadline_s: float, awaitable: Awaitable[T]) -> T:
        return await awaitable


class _Caller:
    """Carries out calls at once."""

    def __init__(self, engines: Engines, clock: _Clock) -> None:
        self.clock = clock
        self.ids = engines.stage.env.ids
        self._engines = engines
        self._store = engines.stage.store

    async def call(self, method: str, request: Any, answer: type[T], **how: Any) -> T:
        name = "_" + "".join(f"_{each.lower()}" if each.isupper() else each for each in method)[1:]
        try:
            found = cast("Callable[[Any], T]", getattr(self, name))(request)
        except CallError as error:
            raise from_call(error) from None
        assert isinstance(found, answer), method
        self._engines.settle()
        return found

    async def open(self, method: str, request: Any, **how: Any) -> Any:
        raise Unavailable("tasks have no output here")

    def _deploy_stack(self, request: control.DeployStackRequest) -> control.DeployStackResponse:
        def write(tx: Transaction) -> control.DeployStackResponse:
            answer = stacks.deploy_stack(tx, request, self.ids.new_id)
            stack = tx.get(Stack, answer.stack.id)
            assert stack is not None, answer
            return replace(answer, stack=stack_updates.hold_back(tx, stack))

        return self._store.commit(write)

    def _get_stack(self, request: control.GetRequest) -> Stack:
        return find(self._store.tables, Stack, request.ref)

    def _get_service(self, request: control.GetRequest) -> control.ServiceView:
        tables = self._store.tables
        return service_view(tables, find(tables, Service, request.ref))

    def _list_services(self, request: control.ListServicesRequest) -> control.ListServicesResponse:
        tables = self._store.tables
        rows = sorted(tables.all(Service), key=lambda row: str(row.name))
        found = tuple(service_view(tables, row) for row in rows)
        return control.ListServicesResponse(services=found, version=self._store.version)

    def _list_revisions(
        self, request: control.ListRevisionsRequest
    ) -> control.ListRevisionsResponse:
        service = find(self._store.tables, Service, request.service)
        rows = tuple(self._store.tables.revisions_of(service.id))
        return control.ListRevisionsResponse(revisions=rows, version=self._store.version)

    def _list_tasks(self, request: control.ListTasksRequest) -> control.ListTasksResponse:
        service = find(self._store.tables, Service, request.service or "")
        rows = tuple(self._store.tables.tasks_of_service(service.id))
        return control.ListTasksResponse(tasks=rows, version=self._store.version)

    def _list_nodes(self, request: control.ListNodesRequest) -> control.ListNodesResponse:
        rows = tuple(self._store.tables.all(Node))
        return control.ListNodesResponse(nodes=rows, version=self._store.version)

    def _list_volumes(self, request: Any) -> ListVolumesResponse:
        return ListVolumesResponse(volumes=(), version=self._store.version)


class Operator:
    """`tests.order.plays.Deployer` in virtual time."""

    deadline_s = 300.0

    def __init__(self, files: Mapping[str, str]) -> None:
        self.stage = Stage()
        for name in ("n1", "n2"):
            self.stage.register(name)
        self.engines = Engines(self.stage)
        self.files = dict(files)
        self.said = ""

    # -------------------------------------------------------------------------------- commands

    def deploy(
        self,
        *names: str,
        interrupted_after_s: float | None = None,
        is_pruning: bool = False,
        is_kept: bool = False,
        **environ: str,
    ) -> int:
        """Run `skep deploy` and return its exit code."""
        warnings: list[str] = []
        try:
            found = read_files(self.files, names, environ, warnings.append)
        except StackFileError as error:
            self.said = "\n".join((*warnings, str(error), *error.additional_errors))
            return Exit.USAGE
        self.said = "".join(f"{line}\n" for line in warnings)
        options = StackDeployOptions(
            prune=is_pruning, keep=is_kept, detach=False, timeout=None, quiet=True
        )
        return self._run(
            lambda cluster: deploy_and_wait(cluster, found, options), interrupted_after_s
        )

    def _run(
        self,
        command: Callable[[Cluster], Coroutine[Any, Any, object]],
        interrupted_after_s: float | None = None,
    ) -> int:
        ends = None if interrupted_after_s is None else self.stage.clock.at + interrupted_after_s
        caller = _Caller(self.engines, _Clock(self.engines, ends))
        output = StringIO()
        try:
            with redirect_stderr(output):
                at_once(command(Cluster(cast("Caller", caller))))
        except Failure as failure:
            output.write("\n".join((str(failure), *failure.detail_lines())))
            return failure.code
        except Interrupted:
            return Exit.INTERRUPTED
        finally:
            self.said += output.getvalue()
        return Exit.OK

    def remove(self) -> None:
        """Run `skep stack rm`."""
        self.stage.remove_stack(NAME)
        self.engines.advance(60.0)

    def restart(self, service: str) -> None:
        """Run `skep service restart`."""
        spec = self.stage.service(f"{NAME}_{service}").spec
        task = replace(spec.task, force_update=spec.task.force_update + 1)
        self.stage.update(replace(spec, task=task))
        self.engines.advance(60.0)

    def sleep(self, seconds: float) -> None:
        """Let time pass."""
        self.engines.advance(seconds)

    def execute(self, service: str, *words: str) -> None:
        """Run a program in the tasks of a service."""
        self.engines.execute(f"{NAME}_{service}", words)

    def node_of(self, service: str) -> str:
        """The node that runs a task of a service."""
        found = [
            each.machine.assignment.task.node_id
            for each in self.engines.tasks.values()
            if each.program is not None
            and each.machine.assignment.task.service_name == f"{NAME}_{service}"
        ]
        assert found, f"no task of {service} runs"
        return str(found[0])

    def mark_ended(self, node: str) -> None:
        """A lost node has been silent for so long that its exclusive tasks have ended."""
        self.stage.store.commit(lambda tx: mark_fenced_tasks(tx, NodeId(node), 3600.0, 100))

    # ---------------------------------------------------------------------------- what happened

    def events(self) -> list[str]:
        """What tasks have done since the last call, such as "db.1 starts"."""
        events, self.engines.events = self.engines.events, []
        return [event.removeprefix(f"{NAME}_") for event in events]

    def hooks(self) -> list[str]:
        """The hooks that have begun since the last call."""
        hooks, self.engines.hooks = self.engines.hooks, []
        return [hook.removeprefix(f"{NAME}_") for hook in hooks]

    def running(self) -> dict[str, int]:
        """How many tasks of each service run."""
        names = [
            each.machine.assignment.task.service_name.removeprefix(f"{NAME}_")
            for each in self.engines.tasks.values()
            if each.program is not None
        ]
        return {name: names.count(name) for name in sorted(names)}

    @property
    def stack(self) -> Stack:
        """The stack's row."""
        return self.stage.stack(NAME)

    @property
    def update(self) -> StackUpdate:
        """The newest update of the stack."""
        assert self.stack.update is not None
        return self.stack.update
