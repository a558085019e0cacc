"""A stage with the automatic updater, and a registry whose checks a test controls."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from skep.client.errors import ClientError
from skep.domain.base import SECOND_NS, Pairs, replace
from skep.domain.identity import Caller, Delegation
from skep.domain.messages.control import DeployStackRequest, DeployStackResponse
from skep.domain.principal import Principal
from skep.domain.releases import with_steps
from skep.domain.rows.auto_updates import AutoUpdateStatus
from skep.domain.rows.image_checks import ImageCheck
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import User
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.domain.spec.service import DOCKER, ServiceSpec, StackSpec
from skep.errors import CallError
from skep.manager.api.control.core import stacks
from skep.manager.controllers.auto_update.actor import AutoUpdater
from skep.manager.database.reconciler.loop import key_queue
from skep.manager.database.store.core.authors import act_for, delegate
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.orchestration.services.revisions import spec_of
from skep.manager.workloads.authorization.core import permissions, writes
from skep.manager.workloads.images.core.checks import get_check, is_checked
from skep.manager.workloads.resources.core import quotas
from skep.manager.workloads.stacks.core.releases import opening
from tests.trace.support.stacks import service
from tests.trace.support.stage import Stage, run_sync

OFTEN = AutoUpdateSpec(schedule="* * * * *", stable_for_ns=0)
BAD = 66
"""The tasks of this image crash."""


def digest(number: int) -> str:
    return f"sha256:{number:02d}".ljust(71, "0")


def platforms(number: int, other: int = 0) -> Pairs:
    return ("amd64", digest(number)), ("s390x", digest(other))


def app(name: str = "web", image_number: int = 1, **changes: Any) -> ServiceSpec:
    """Return a service that follows the tag app:stable."""
    settings = {"image": "app:stable", "auto_update": OFTEN, **changes}
    resolved = {"image_digest": digest(image_number), "image_platforms": platforms(image_number)}
    return service(name, 1, engine=DOCKER, **resolved, **settings)


def shop(*services: ServiceSpec, **changes: Any) -> StackSpec:
    return with_steps(StackSpec(name="shop", services=services, **{"watch_ns": 0, **changes}))


class UpdateStage(Stage):
    """Runs `AutoUpdater` along with the other reconcilers."""

    def __init__(self) -> None:
        self.updater: AutoUpdater | None = None
        super().__init__()
        self.tag, self.is_checking = (digest(1), platforms(1)), True
        self.stalled: set[str] = set()
        self.register("n1")
        node = self.node("n1")
        description = replace(node.description, arch="x86_64")
        self.store.commit(lambda tx: tx.update(replace(node, description=description)))

    def lead(self) -> None:
        super().lead()
        if self.updater is not None:
            run_sync(self.updater.stopped())
        store, keys = cast("Any", self.store), key_queue("auto-update")
        self.updater = AutoUpdater(self.env, keys, store, self.term, connect=self._connect)
        run_sync(self.updater.started())

    def settle(self) -> int:
        assert self.updater is not None
        passes, keys = super().settle(), self.updater.mailbox
        while len(keys):
            run_sync(self.updater.reconcile(run_sync(keys.take())))
            passes += 1 + super().settle()
            assert passes < 1000, "the updater never settled"
        return passes

    def push(self, number: int, index: int = 0) -> None:
        """Move the tag. An `index` changes only the entry of another platform."""
        self.tag = digest(index or number), platforms(number, index)

    def elapse(self, seconds: int = 90, step_s: int = 5) -> None:
        """Run the cluster, and check the tag at every step."""
        for _ in range(0, seconds, step_s):
            if self.is_checking:
                self.store.commit(self._check)
            self.settle()
            while self.work(self._behave):
                self.settle()
            self.advance(step_s)

    def release(self, spec: StackSpec, user: User | None = None) -> tuple[str, ...]:
        """Deploy a stack, wait for it, and return the warnings."""
        request = DeployStackRequest(request_id="r", spec=spec)
        caller = None
        if user is not None:
            if self.store.tables.get(User, user.id) is None:
                self.store.commit(lambda tx: tx.create(user))
            caller = act_for(Transaction(self.store.tables, 0), f"{user.role.value} {user.id}")
        notes = self.deploy_as(caller, request).spec_notes
        self.elapse(20)
        return notes

    def deploy_as(self, caller: Caller | None, request: DeployStackRequest) -> DeployStackResponse:
        """Deploy a stack the same way as `Control`."""

        def write(tx: Transaction) -> DeployStackResponse:
            tx.caller = caller
            user = permissions.limited_user(tx, caller)
            usage = None if user is None else quotas.count_usage(tx, user)
            response = stacks.deploy_stack(tx, request, self.env.ids.new_id)
            writes.check_writes(tx, user, usage)
            opening.hold_back(tx, response.stack.id)
            return response

        return self.store.commit(write)

    def image(self, name: str = "web") -> int:
        """Return the number of the image in a service's spec."""
        return _number(self.service(name).spec)

    def pending(self, name: str = "web") -> AutoUpdateStatus:
        status = self.service(name).auto_update
        assert status is not None, name
        return status

    def _connect(self, author: Principal, delegation: Delegation) -> Any:
        async def deploy(spec: StackSpec, *, partial: bool) -> DeployStackResponse:
            request = DeployStackRequest(request_id="r", spec=spec, partial=partial)
            try:
                return self.deploy_as(delegate(author, delegation), request)
            except CallError as error:
                raise ClientError(error.message, error.details) from None

        return SimpleNamespace(stacks=SimpleNamespace(deploy=deploy))

    def _check(self, tx: Transaction) -> None:
        for row in filter(is_checked, tuple(tx.all(Service))):
            check, (latest, entries) = get_check(tx, row), self.tag
            since_ns = check.changed_at_ns if check.digest == latest else tx.now_ns
            check = replace(check, digest=latest, platforms=entries, has_platforms=True, error="")
            check = replace(check, changed_at_ns=since_ns, checked_at_ns=tx.now_ns)
            (tx.update if tx.get(ImageCheck, check.id) else tx.create)(check)

    def _behave(self, task: Task, state: TaskState | None) -> TaskState | None:
        spec = spec_of(self.store.tables, task.service_id, task.revision)
        if task.service_name in self.stalled:
            return None
        if state is TaskState.RUNNING and spec is not None and _number(spec) == BAD:
            return TaskState.FAILED
        is_finished = task.run and state is None and task.status.state is TaskState.RUNNING
        return TaskState.COMPLETE if is_finished else state


def _number(spec: ServiceSpec) -> int:
    return int(dict(spec.task.run.image_platforms)["amd64"][7:9])


MINUTE_NS = 60 * SECOND_NS
