"""The Docker engine: runs tasks as containers.

Containers outlive the agent, and dockerd as well if it has live-restore. Only containers that are
labelled with this node's id are ever changed.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Sequence
from functools import partial
from typing import Any

from skep.domain.base import SECOND_NS, Pairs, TaskId, replace
from skep.domain.messages.execution import ExecSpec, TaskJob
from skep.domain.messages.session import Assignment
from skep.domain.signals import parse_signal
from skep.domain.spec.service import DOCKER, HealthCheck
from skep.domain.spec.stopping import StopPolicy
from skep.errors import Fatal, Rejected, Retryable
from skep.runtime.env import Env
from skep.worker.engine.adapters.generated import Generated
from skep.worker.engine.adapters.stopping import StopActions, TaskStop
from skep.worker.engine.adapters.work import Work
from skep.worker.engine.docker.adapters import cgroups, execution, jobs, probe, volumes
from skep.worker.engine.docker.adapters.api import Api
from skep.worker.engine.docker.adapters.cleanup import Cleaner, OwnLabel
from skep.worker.engine.docker.adapters.files import Files, let_go_of_memory
from skep.worker.engine.docker.adapters.hooklog import open_merged_log
from skep.worker.engine.docker.adapters.hooks import Hooks
from skep.worker.engine.docker.adapters.images import Images
from skep.worker.engine.docker.adapters.leftovers import ContainerLeftovers
from skep.worker.engine.docker.adapters.logs import open_log
from skep.worker.engine.docker.adapters.populate import Populator
from skep.worker.engine.docker.adapters.preflight import Trials
from skep.worker.engine.docker.adapters.prepare import Preparer
from skep.worker.engine.docker.adapters.removal import remove_container, remove_scratch_volumes
from skep.worker.engine.docker.adapters.tasks import KnownTask, Setting, Tasks
from skep.worker.engine.docker.adapters.watch import Watch
from skep.worker.engine.docker.core.capabilities import Traits
from skep.worker.engine.docker.core.create import stop_signal
from skep.worker.engine.docker.core.description import data_paths, notes_of, why_unfit
from skep.worker.engine.docker.core.errors import CONFLICT, NOT_FOUND, ApiError, refusal
from skep.worker.engine.docker.core.mounts import as_mount, find_node_access
from skep.worker.engine.docker.core.paths import ApiPath
from skep.worker.engine.docker.core.records import (
    NODE_LABEL,
    TASK_LABEL,
    ContainerRecord,
    start_in,
)
from skep.worker.engine.docker.core.state import is_live, started_of
from skep.worker.engine.protocol import (
    ExistingState,
    ExistingTask,
    Exit,
    HookRun,
    LogQuery,
    LogReader,
    LogsReclaimed,
    NodeFacts,
    Prepared,
    Report,
    Started,
    ignore_report,
)

log = logging.getLogger(__name__)

# Without an answer the saved records count, since the agent has other tasks to take up.
FIRST_LISTING_DEADLINE_S = 5.0
CLOSE_DEADLINE_S = 5.0
PRUNE_DEADLINE_S = 2.0
PRUNE_PERIOD_S = 0.05
THREADS = 2
# dockerd's error for a container that runs without its knowledge.
IN_USE = "id already in use"


class DockerEngine:
    """See the module. Must be made, used and closed on one loop."""

    def __init__(self, env: Env, api: Api, setting: Setting) -> None:
        self._env = env
        self._api = api
        self._setting = setting
        self._network = setting.network
        self._files = Files(setting.places)
        self._work = Work(env, "docker-engine", THREADS)
        node_id = setting.owner.node_id
        self._tasks = Tasks(env, api, self._files, self._work, setting)
        self.leftovers = ContainerLeftovers(
            api, self._tasks, self._files, self._work, self._remove_containers
        )
        self.cleaner: Cleaner | None = None
        if setting.cleanup is not None:
            label = OwnLabel(NODE_LABEL, node_id, self._tasks.ids, self._tasks.preparing.values)
            self.cleaner = Cleaner(api, env, label, setting.cleanup)
        self.images = Images(api, env, self.cleaner)
        self.watch = Watch(api, env, f"{NODE_LABEL}={node_id}")
        self._trials = Trials(api, self._files, self._work)
        populator = Populator(api, self._work, setting.filler)
        self._preparer = Preparer(
            api, self.images, self._files, self._work, setting, self._trials, populator
        )
        self._hooks = Hooks(env, api, self._files, self._work)
        self._watching: asyncio.Task[None] | None = None
        self._notes: tuple[Traits, Pairs] | None = None
        self._is_closed = False

    @property
    def name(self) -> str:
        return DOCKER

    async def notes(self) -> Pairs:
        """The engine's notes for the node's description. Raises Retryable if it doesn't answer."""
        traits = await self._api.traits()
        try:
            if traits.tells_slowly and self._notes is not None and self._notes[0] is traits:
                await self._api.read(ApiPath("_ping"))
                return self._notes[1]
            info = await self._api.info()
        except ApiError as error:
            raise Retryable(f"the Docker engine doesn't report its state: {error}") from error
        self.leftovers.data_paths = data_paths(info)
        if self.cleaner is not None:
            self.cleaner.data_paths = self.leftovers.data_paths
        if why := why_unfit(info):
            raise Retryable(why)
        self._notes = traits, notes_of(info, await self._api.version())
        return self._notes[1]

    async def create_volume(self, name: str) -> None:
        """Create one of the engine's own volumes, unless it exists. Raises Retryable."""
        try:
            await self._api.post(ApiPath("volumes", "create"), {"Name": name})
        except ApiError as error:
            raise Retryable(f"volume {name} can't be created: {error}") from error

    async def volume_folder(self, name: str, *, is_confined: bool = False) -> str:
        """The folder of one of the engine's own volumes; "" if there is none. Raises Retryable, and
        with `is_confined` Rejected for a volume that only admins may use."""
        try:
            found = await self._api.get(ApiPath("volumes", name))
        except ApiError as error:
            if error.status == NOT_FOUND:
                return ""
            raise Retryable(f"volume {name} can't be found: {error}") from error
        if is_confined:
            volumes.check_volume(as_mount(found))
        return str(found.get("Mountpoint") or "")

    async def is_admin_volume(self, name: str) -> bool:
        """Whether a volume exists that only admins may use. Raises Retryable."""
        existing = await volumes.inspect_volume(self._api, name)
        return existing is not None and bool(find_node_access(existing))

    async def check_task_volumes(self, task_id: TaskId) -> None:
        """Raise Rejected if a task has a volume that only admins may use. Tasks of other engines
        pass. Raises Retryable."""
        if (task := self._tasks.find(task_id)) is not None:
            await volumes.check_container(self._api, task.record.container_id)

    async def remove_volume(self, name: str) -> None:
        """Remove one of the engine's own volumes with its files, if it exists. Tasks that have
        ended lose their containers, which would keep it. Raises Retryable while others use it."""
        try:
            own = f"{NODE_LABEL}={self._setting.owner.node_id}"
            for each in await self._api.containers(own, volume=[name]):
                if each["State"] != "running":
                    await self._remove_container(each)
            await self._api.delete(ApiPath("volumes", name))
        except ApiError as error:
            if error.status == CONFLICT:
                raise Retryable("another container has it") from error
            if error.status != NOT_FOUND:
                raise Retryable(f"the engine can't remove it: {error}") from error

    async def prepare(
        self, assignment: Assignment, node: NodeFacts, report: Report = ignore_report
    ) -> Prepared:
        """See `Engine.prepare`. A started task stays as it is."""
        self._begin_watching()
        task_id = assignment.task.id
        known = self._tasks.find(task_id)
        if known is not None and (known.record.started or known.record.exit):
            return Prepared(volumes=known.record.volumes)
        undo = f"docker-undo-{task_id}"
        await self._work.ended(undo)  # It would take away what this attempt makes.
        self._tasks.preparing[task_id] = self._env.now()
        try:
            attached = await self._preparer.attach(assignment)
            record = await self._preparer.make(assignment, node, attached, report)
        except BaseException:
            # An unknown task would never be detached. The next attempt attaches it again.
            self._work.keep(undo, self._undo_prepare(task_id))
            raise
        finally:
            self._tasks.preparing.pop(task_id, None)
        self._tasks.add(KnownTask(record, may_run=False))
        return Prepared(volumes=record.volumes)

    async def start(self, task_id: TaskId) -> Started:
        """See `Engine.start`. An ended task is not started again; `wait` reports its exit."""
        task = self._get(task_id)
        if task.record.started is None:
            await self._work.whole(f"docker-start-{task_id}", self._start(task))
        started = start_in(task.record)
        assert started is not None
        return started

    async def wait(self, task_id: TaskId) -> Exit:
        """See `Engine.wait`. It continues while the engine doesn't answer."""
        task = self._get(task_id)
        await task.ended.wait()
        if task.record.exit is None:
            raise Rejected(f"task {task_id} was removed before it was ever started")
        return task.record.exit

    async def stop(self, task_id: TaskId, policy: StopPolicy | None = None) -> None:
        """See `Engine.stop`. The signal goes to the container's first process."""
        task = self._tasks.find(task_id)
        if task is None:
            return
        async with task.change:
            if task.record.started is None and task.may_run:
                await self._tasks.adopt_state(task)
            if task.record.started is None:
                await self._hooks.end_steps(task)
                await self._tasks.leave(task_id)
            if not task.is_running:
                return
            if task.stop is None or task.stopping is None or task.stopping.done():
                task.is_stop_requested = True
                prepared = StopPolicy(
                    signal=task.record.stop_signal, grace_ns=task.record.stop_grace_ns
                )
                task.stop = TaskStop(policy or prepared, self._stop_actions(task), task.ended)
                stopping = self._stop(task_id, task.stop)
                task.stopping = self._work.keep(f"docker-stop-{task_id}", stopping)
            elif policy is not None:
                task.stop.change(policy)
        await asyncio.shield(task.stopping)

    async def remove(self, task_id: TaskId, *retained_volumes: str) -> None:
        """See `Engine.remove`. Raises Rejected for a running task."""
        await self._work.whole(f"docker-remove-{task_id}", self._remove(task_id, retained_volumes))

    async def probe(self, task_id: TaskId, health: HealthCheck) -> str | None:
        """See `Engine.probe`. Raises Retryable if the engine doesn't answer."""
        task = self._get(task_id)
        wanted = task.record.health or health
        if not task.is_running:
            return probe.NOT_RUNNING
        container_id, timeout_s = task.record.container_id, wanted.timeout_ns / SECOND_NS
        return await probe.run(self._api, self._env, container_id, wanted.test, timeout_s)

    async def run_hook(self, task_id: TaskId, run: HookRun) -> str:
        if run.is_confined:
            await self.check_task_volumes(task_id)
        return await self._hooks.run(self._get(task_id), run)

    async def existing(self) -> Sequence[ExistingTask]:
        """See `Engine.existing`. While the engine doesn't answer, the tasks are as recorded; its
        next listing corrects them."""
        for record in await self._work.in_thread(self._files.records):
            if self._tasks.find(record.task_id) is None:
                self._tasks.add(KnownTask(record))
        self._begin_watching()
        with contextlib.suppress(TimeoutError):
            await self._env.clock.within(FIRST_LISTING_DEADLINE_S, self.watch.asked.wait())
        found = [_existing(task.record) for task in self._tasks]
        live = [each.task_id for each in found if each.state is not ExistingState.ENDED]
        self._network.take_over(live, DOCKER)
        self._tasks.is_reported = True
        return found

    async def logs(self, task_id: TaskId, query: LogQuery) -> LogReader:
        task = self._get(task_id)
        if task.record.is_reclaimed:
            raise LogsReclaimed
        if task.record.started is None and (step := await self._hooks.failed_step(task)):
            return await open_log(self._api, self._env, step, query)
        name = task.record.container_id or task.record.name
        open_container = partial(open_log, self._api, self._env, name)
        return await open_merged_log(open_container, self._hooks.get_log(task_id), query)

    async def exec(self, task_id: TaskId, spec: ExecSpec) -> execution.ContainerExecution:
        task = self._get(task_id)
        if not task.is_running:
            raise Rejected(f"task {task_id} is not running")
        return await execution.start(self._api, self._env, task.record.container_id, spec)

    def work_for(self, job: TaskJob) -> Generated:
        """Begin a job for a running task. Raises Rejected."""
        task = self._get(TaskId(job.task))
        if not task.is_running:
            raise Rejected(f"task {job.task} is not running")
        return jobs.begin(self._api, task.record.container_id, job)

    def let_go_of_memory(self) -> None:
        """Unmount the tmpfs of secrets, once there are no more tasks."""
        let_go_of_memory(self._setting.places.secrets)

    async def close(self) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if self.cleaner is not None:
            await self.cleaner.close()
        endless = [task.stopping for task in self._tasks] + [self._watching]
        for each in endless:
            if each is not None:
                each.cancel()
        await self.images.close()
        await self._work.close(CLOSE_DEADLINE_S)
        await self._api.close()

    # ------------------------------------------------------------------------ finding tasks

    def _get(self, task_id: TaskId) -> KnownTask:
        if self._is_closed:
            raise Fatal("the Docker engine is closed")
        task = self._tasks.find(task_id)
        if task is None:
            raise Rejected(f"task {task_id} was never prepared on this node")
        return task

    def _begin_watching(self) -> None:
        if self._watching is None and not self._is_closed:
            following = self.watch.run(self._on_listing, self._tasks.on_event)
            self._watching = self._work.keep("docker-watch", following)
            if self.cleaner is not None:
                self.cleaner.start()

    async def _on_listing(self, listing: Sequence[dict[str, Any]]) -> None:
        await self._tasks.on_listing(listing)
        late, self._tasks.late = self._tasks.late, []
        for task_id in late:
            log.warning("task=%s why=found after it was replaced: stopped", task_id)
            self._work.keep(f"docker-late-{task_id}", self._end(task_id))

    async def _end(self, task_id: TaskId) -> None:
        with contextlib.suppress(Rejected, Retryable):
            await self.stop(task_id)
            # Without an assignment, it is unknown whether its anonymous volumes are retained.
            await self.remove(task_id, *dict(self._get(task_id).record.volumes).values())

    # ------------------------------------------------------------------ starting and ending

    async def _start(self, task: KnownTask) -> None:
        async with task.change:
            record = task.record
            if record.started is not None:
                return
            await self._hooks.save_step_output(task)
            task.may_run = True
            try:
                await self._work.in_thread(self._files.link, record)
                await self._api.start(record.container_id)
            except ApiError as error:
                self._trials.forget()
                if IN_USE in str(error):
                    # dockerd was killed before it had saved that it started this container, and
                    # can't start it again while it runs.
                    await self._kill_unseen(record)
                raise refusal(error, "its container can't be started") from error
            found = await self._tasks.inspect(record.container_id)
            state = found["State"] if found is not None else {}
            started = started_of(state, record.health)
            if started is None:
                # It was removed meanwhile.
                started = Started(pid=0, started_ns=self._env.wall(), health=record.health)
            task.record = replace(record, started=started)
            await self._work.in_thread(self._files.write, task.record)
            if record.steps:
                self._work.keep(f"docker-steps-{record.task_id}", self._hooks.remove_steps(task))
            if task.has_died or not is_live(state):
                self._work.keep(f"docker-end-{record.task_id}", self._tasks.settle(task, ""))

    def _stop_actions(self, task: KnownTask) -> StopActions:
        record = task.record

        async def send(name: str) -> None:
            # Records of older releases have only the resulting signal.
            signal = stop_signal(name, record.image_stop_signal or record.stop_signal)
            number = parse_signal(signal, "stop_signal")
            await self._api.kill(record.container_id, str(number))

        return StopActions(
            send,
            kill=lambda: self._api.kill(record.container_id, "9"),
            force=lambda: self._tasks.settle(task, ""),
        )

    async def _stop(self, task_id: TaskId, stop: TaskStop) -> None:
        try:
            await stop.run(task_id)
        except ApiError as error:
            raise refusal(error, "its container can't be stopped") from error

    async def _undo_prepare(self, task_id: TaskId) -> None:
        await self._tasks.leave(task_id)
        if self._tasks.find(task_id) is None:
            with contextlib.suppress(Retryable):
                await self._preparer.release(task_id)

    async def _remove(self, task_id: TaskId, retained_volumes: Sequence[str]) -> None:
        await self._preparer.settled(task_id)
        task = self._tasks.find(task_id)
        try:
            if task is None:
                await self._remove_containers(task_id)
                await self._preparer.release(task_id)
                await self._work.in_thread(self._files.forget, task_id)
                return
            async with task.change:
                if task.is_running:
                    raise Rejected(f"task {task_id} is running: stop it first")
                await self._remove_containers(task_id)
                await remove_scratch_volumes(self._api, task.record, retained_volumes)
                if task.record.started is None and task.may_run:
                    await self._kill_unseen(task.record)
                if task.record.exit is None:
                    await self._network.detach(task_id)
                await self._work.in_thread(self._files.unlink, task.record.container_id)
                await self._prune(task.record.cgroup_parent)
                await self._preparer.release(task_id)
                await self._work.in_thread(self._files.forget, task_id)
                self._tasks.forget(task)
        except ApiError as error:
            raise refusal(error, "its container can't be removed") from error

    async def _prune(self, cgroup_parent: str) -> None:
        """Remove empty folders of control groups. Podman's process for the container ends a moment
        later."""
        until = self._env.now() + PRUNE_DEADLINE_S
        while await self._work.in_thread(cgroups.prune, cgroup_parent) and self._env.now() < until:
            await self._env.clock.sleep(PRUNE_PERIOD_S)

    async def _kill_unseen(self, record: ContainerRecord) -> None:
        """Kill the processes of a container that the engine believes was never started."""
        if record.container_id:
            count = await self._work.in_thread(cgroups.kill, record.container_id)
            if count:
                log.warning("task=%s killed=%d why=dockerd had lost it", record.task_id, count)

    async def _remove_containers(self, task_id: TaskId) -> None:
        """Remove all containers of a task, including those of interrupted attempts."""
        label = f"{TASK_LABEL}={task_id}"
        for each in await self._api.containers(label):
            if each["Labels"].get(NODE_LABEL) == self._setting.owner.node_id:
                await self._remove_container(each)
                await self._work.in_thread(self._files.unlink, each["Id"])
                if (await self._api.traits()).keeps_holders:
                    await self._work.in_thread(cgroups.kill_holders, each["Id"])

    async def _remove_container(self, listed: dict[str, Any]) -> None:
        task = self._tasks.find(TaskId(listed["Labels"].get(TASK_LABEL, "")))
        await remove_container(self._api, listed, None if task is None else task.record)


def _existing(record: ContainerRecord) -> ExistingTask:
    return ExistingTask(
        task_id=record.task_id,
        engine=DOCKER,
        name=record.name.removesuffix(f".{record.task_id}"),
        started=start_in(record),
        exit=record.exit,
        volumes=record.volumes,
    )
