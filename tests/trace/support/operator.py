"""Runs `skep deploy` against a cluster in virtual time.

The real command code runs with a client that calls the leader's functions directly. The cluster
makes progress while the command sleeps.
"""

from __future__ import annotations

import textwrap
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
from skep.domain import stackstatus
from skep.domain.base import NodeId, replace
from skep.domain.messages import control
from skep.domain.messages.files import ListVolumesResponse
from skep.domain.messages.planning import PlanStackRequest, PlanStackResponse
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.stacks import Stack
from skep.domain.rows.updates import StackUpdate
from skep.errors import CallError
from skep.manager.api.control.core import planning, stacks, task_lists
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.dispatcher.core.liveness import mark_fenced_tasks
from skep.manager.workloads.resources.core.find import find
from skep.manager.workloads.resources.core.stack_revisions import revisions_of
from skep.manager.workloads.resources.core.status import service_view
from skep.manager.workloads.stacks.core.releases import opening
from skep.manager.workloads.stacks.core.releases.records import read_report
from skep.stackfile import StackFileError
from tests.order.plays import NAME, read_files
from tests.trace.support.engines import Engines
from tests.trace.support.stage import Stage, run_sync

T = TypeVar("T")


class Interrupted(Exception):
    """The command was interrupted with Ctrl-C."""


class _Clock:
    """A clock that advances the cluster instead of sleeping."""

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
    """Executes API calls synchronously."""

    current_host = "127.0.0.1"

    def __init__(self, engines: Engines, clock: _Clock) -> None:
        self.clock = clock
        self.ids = engines.stage.env.ids
        self._engines = engines
        self._store = engines.stage.store

    async def call(self, method: str, request: Any, response_type: type[T], **options: Any) -> T:
        name = "_" + "".join(f"_{char.lower()}" if char.isupper() else char for char in method)[1:]
        try:
            response = cast("Callable[[Any], T]", getattr(self, name))(request)
        except CallError as error:
            raise from_call(error) from None
        assert isinstance(response, response_type), method
        self._engines.settle()
        return response

    async def open(self, method: str, request: Any, **options: Any) -> Any:
        raise Unavailable("task logs are not simulated")

    def _deploy_stack(self, request: control.DeployStackRequest) -> control.DeployStackResponse:
        def write(tx: Transaction) -> control.DeployStackResponse:
            response = stacks.deploy_stack(tx, request, self.ids.new_id)
            return replace(response, stack=opening.hold_back(tx, response.stack.id))

        return self._store.commit(write)

    def _plan_stack(self, request: PlanStackRequest) -> PlanStackResponse:
        tx = Transaction(self._store.tables, self._engines.stage.env.wall())
        return planning.plan_stack(tx, request, self.ids.new_id)

    def _get_stack(self, request: control.GetRequest) -> Stack:
        return find(self._store.tables, Stack, request.ref)

    def _get_service(self, request: control.GetRequest) -> control.ServiceView:
        tables = self._store.tables
        return service_view(tables, find(tables, Service, request.ref))

    def _list_services(self, request: control.ListServicesRequest) -> control.ListServicesResponse:
        tables = self._store.tables
        rows = sorted(tables.all(Service), key=lambda row: str(row.name))
        views = tuple(service_view(tables, row) for row in rows)
        stacks = tables.all(Stack) if request.include_stacks else ()
        groups = stackstatus.group_by_stack(views)
        stack_views = tuple(
            read_report(tables, stack, request.revision).evaluate(groups.get(stack.id, ()))
            for stack in stacks
            if request.stack in (None, stack.id, stack.name)
        )
        return control.ListServicesResponse(
            services=views, stacks=stack_views, version=self._store.version
        )

    def _list_revisions(
        self, request: control.ListRevisionsRequest
    ) -> control.ListRevisionsResponse:
        service = find(self._store.tables, Service, request.service)
        rows = tuple(self._store.tables.revisions_of(service.id))
        return control.ListRevisionsResponse(revisions=rows, version=self._store.version)

    def _list_tasks(self, request: control.ListTasksRequest) -> control.ListTasksResponse:
        return task_lists.list_tasks(self._store.tables, request, self._store.version)

    def _list_stack_revisions(
        self, request: control.ListStackRevisionsRequest
    ) -> control.ListStackRevisionsResponse:
        rows = revisions_of(self._store.tables, find(self._store.tables, Stack, request.stack))
        return control.ListStackRevisionsResponse(
            revisions=tuple(rows), version=self._store.version
        )

    def _list_nodes(self, request: control.ListNodesRequest) -> control.ListNodesResponse:
        rows = tuple(self._store.tables.all(Node))
        return control.ListNodesResponse(nodes=rows, version=self._store.version)

    def _list_volumes(self, request: Any) -> ListVolumesResponse:
        return ListVolumesResponse(volumes=(), version=self._store.version)


class Operator:
    """An implementation of `tests.order.plays.Deployer` in virtual time."""

    deadline_s = 300.0

    def __init__(self, files: Mapping[str, str]) -> None:
        self.stage = Stage()
        for name in ("n1", "n2"):
            self.stage.register(name)
        self.engines = Engines(self.stage)
        self.files = dict(files)
        self.output = ""

    # Commands

    def deploy(
        self,
        *names: str,
        interrupted_after_s: float | None = None,
        prune: bool = False,
        keep: bool = False,
        **environ: str,
    ) -> int:
        """Run `skep deploy` and return its exit code."""
        warnings: list[str] = []
        try:
            parsed = read_files(self.files, names, environ, warnings.append)
        except StackFileError as error:
            self.output = "\n".join((*warnings, str(error), *error.additional_errors))
            return Exit.USAGE
        self.output = "".join(f"{line}\n" for line in warnings)
        options = StackDeployOptions(prune=prune, keep=keep, detach=False, timeout=None, quiet=True)
        return self._run(
            lambda cluster: deploy_and_wait(cluster, parsed, options), interrupted_after_s
        )

    def _run(
        self,
        command: Callable[[Cluster], Coroutine[Any, Any, object]],
        interrupted_after_s: float | None = None,
    ) -> int:
        interrupt_at = (
            None if interrupted_after_s is None else self.stage.clock.at + interrupted_after_s
        )
        caller = _Caller(self.engines, _Clock(self.engines, interrupt_at))
        output = StringIO()
        try:
            with redirect_stderr(output):
                run_sync(command(Cluster(cast("Caller", caller))))
        except Failure as failure:
            output.write("\n".join((str(failure), *failure.detail_lines())))
            return failure.code
        except Interrupted:
            return Exit.INTERRUPTED
        finally:
            self.output += output.getvalue()
        return Exit.OK

    def remove(self) -> None:
        """Run `skep stack rm`."""
        self.stage.remove_stack(NAME)
        self.engines.advance(60.0)

    def restart(self, service: str) -> None:
        """Run `skep restart`."""
        spec = self.stage.service(f"{NAME}_{service}").spec
        task = replace(spec.task, force_update=spec.task.force_update + 1)
        self.stage.update(replace(spec, task=task))
        self.engines.advance(60.0)

    def sleep(self, seconds: float) -> None:
        """Advance the clock."""
        self.engines.advance(seconds)

    def execute(self, service: str, *words: str) -> None:
        """Run a command in each task of a service."""
        self.engines.execute(f"{NAME}_{service}", words)

    def node_of(self, service: str) -> str:
        """Return a node that is running a task of the service."""
        node_ids = [
            running.machine.assignment.task.node_id
            for running in self.engines.tasks.values()
            if running.program is not None
            and running.machine.assignment.task.service_name == f"{NAME}_{service}"
        ]
        assert node_ids, f"no task of {service} is running"
        return str(node_ids[0])

    def mark_ended(self, node: str) -> None:
        """Treat a lost node as silent for long enough to have stopped its exclusive tasks."""
        self.stage.store.commit(lambda tx: mark_fenced_tasks(tx, NodeId(node), 3600.0, 100))

    # Results

    def events(self) -> list[str]:
        """Return the task events since the last call, such as "db.1 starts"."""
        events, self.engines.events = self.engines.events, []
        return [event.removeprefix(f"{NAME}_") for event in events]

    def hooks(self) -> list[str]:
        """Return the hooks that have started since the last call."""
        hooks, self.engines.hooks = self.engines.hooks, []
        return [hook.removeprefix(f"{NAME}_") for hook in hooks]

    def running(self) -> dict[str, int]:
        """Return the number of running tasks of each service."""
        names = [
            task.machine.assignment.task.service_name.removeprefix(f"{NAME}_")
            for task in self.engines.tasks.values()
            if task.program is not None
        ]
        return {name: names.count(name) for name in sorted(names)}

    @property
    def stack(self) -> Stack:
        """The stack's row."""
        return self.stage.stack(NAME)

    @property
    def update(self) -> StackUpdate:
        """The stack's latest update."""
        assert self.stack.update is not None
        return self.stack.update


def operator_for(text: str) -> Operator:
    return Operator({"compose.yaml": textwrap.dedent(text)})


def deployed(text: str) -> Operator:
    """Return a cluster on which this file has been deployed."""
    operator = operator_for(text)
    assert operator.deploy() == Exit.OK
    operator.events()
    return operator
