"""Container failures, and failures of the engine, agent or netproxy under running containers.

Every test ends with the desired state reached, no duplicate containers, and nothing leaked on the
machine.
"""

from __future__ import annotations

import contextlib
import os
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import pytest

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.objects import Service, Task
from skep.domain.rows.problems import TaskReason
from skep.domain.rows.states import TaskState
from skep.domain.spec.service import (
    NetworkUse,
    Placement,
    Resources,
    RestartCondition,
    RestartPolicy,
    RunSpec,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import FileReference, SecretSpec
from skep.domain.tasktext import reveal
from skep.worker.engine.docker.adapters.container import NO_DETAILS
from tests.support import podman
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.images import BUSYBOX as BUSYBOX_FILE
from tests.support.images import make_image
from tests.support.local_cluster import eventually, local_cluster
from tests.support.netcluster import CONVERGED_S, PLANES, Net, unavailable_reason
from tests.support.registry import Registry, served
from tests.support.remains import CGROUPS, HostResources

DISK_BYTES = 192 << 20
REPLICAS = 6
WAITS = "trap 'exit 0' TERM; sleep 10000 & wait"


class FaultCluster:
    """A cluster without services, and a baseline of the machine's resources."""

    def __init__(self, net: Net, docker: Dockerd) -> None:
        self.net = net
        self.docker = docker
        self.network = net.network()
        self.remains = HostResources(net, docker)
        net.settle()
        self.before = self.remains.list()

    def spec(self, stem: str, image: str = BUSYBOX, replicas: int = 1, **run: Any) -> ServiceSpec:
        """Return the spec of a service of idle containers on a network. `run` overrides its
        fields.
        """
        quiet = RunSpec(image=image, command=("sh", "-c", WAITS), stop_grace_ns=5 * SECOND_NS)
        return ServiceSpec(
            name=self.net.name(stem),
            replicas=replicas,
            update=UpdatePolicy(parallelism=2, monitor_ns=0),
            task=TaskSpec(
                run=replace(quiet, **run),
                engine="docker",
                networks=(NetworkUse(network=self.network),),
                restart=RestartPolicy(delay_ns=0),
            ),
        )

    def create(self, spec: ServiceSpec, *, is_awaited: bool = True) -> Service:
        """Create a service and, by default, wait until it has converged."""
        service = self.net.create(spec)
        if is_awaited:
            self.wait_converged(service)
        return service

    def change(self, spec: ServiceSpec, **run: Any) -> Service:
        """Start an update that changes the given fields of the run spec."""
        task = replace(spec.task, run=replace(spec.task.run, **run))
        return self.net.sdk.services.update(spec.name, replace(spec, task=task))

    def tasks(self, service: Service, *states: TaskState) -> list[Task]:
        """Return the service's tasks in the given states (default: all), oldest first."""
        all_tasks = self.net.sdk.tasks.list(service=service.name, all=True)
        matching = [task for task in all_tasks if not states or task.status.state in states]
        return sorted(matching, key=lambda task: task.created_at_ns)

    def failed_tasks(self, service: Service) -> list[Task]:
        """Return the service's failed and rejected tasks."""
        return self.tasks(service, TaskState.FAILED, TaskState.REJECTED)

    def was_reported_without_details(self, task: Task) -> bool:
        """Return whether an agent reported a task's exit without waiting for a slow engine."""
        logs = self.net.cluster.home.glob("*/logs/*agent*.log")
        return any(f"task={task.id} why={NO_DETAILS!r}" in log.read_text() for log in logs)

    def wait_for_new_tasks(self, service: Service, count: int) -> None:
        """Wait until the service's latest revision has at least `count` tasks."""

        def has_enough_tasks() -> bool:
            return sum(task.revision == service.revision for task in self.tasks(service)) >= count

        eventually(has_enough_tasks, CONVERGED_S, f"{count} new tasks exist")

    def kill_agents(self) -> None:
        """Kill all agents at once, then restart them."""
        agents = [f"{node}.agent" for node in self.net.workers]
        self.net.cluster.kill(*agents)
        self.net.cluster.start(*agents)

    def wait_converged(self, service: Service) -> None:
        """Wait until the service has converged, with exactly one container per task."""
        self.net.sdk.wait_converged({service.id: service.revision}, timeout_s=CONVERGED_S)
        # The managers' view may lag behind the latest events.
        wait_for_state(lambda: self._mismatches(service), Counter())

    def _mismatches(self, service: Service) -> Counter[str]:
        """Return containers without a desired task, desired tasks without a container, and empty
        slots.
        """
        tasks = [task for task in self.tasks(service) if task.is_wanted]
        desired, actual = Counter(f"{t.name}.{t.id}" for t in tasks), Counter(self.running(service))
        empty = {str(slot) for slot in range(1, service.spec.replicas + 1)}
        return (
            (desired - actual) + (actual - desired) + Counter(empty - {str(t.slot) for t in tasks})
        )

    def running(self, service: Service) -> list[str]:
        """Return the names of the service's running containers."""
        names = [
            container["Names"][0]
            for container in self.docker.containers()
            if container["State"] == "running"
        ]
        return [name[1:] for name in names if name.startswith(f"/{service.name}.")]

    def remove_and_check_no_leaks(self, *services: Service) -> None:
        """Remove the services, and check that they leave nothing behind."""
        self.net.remove(*(service.name for service in services))
        wait_for_state(self.remains.list, self.before)


def wait_for_state(read_state: Callable[[], Counter[str]], expected: Counter[str]) -> None:
    """Wait until the machine is in the expected state. On timeout, the assertion shows the
    difference.
    """
    with contextlib.suppress(AssertionError):
        eventually(lambda: read_state() == expected, CONVERGED_S)
    assert read_state() == expected


@pytest.fixture(scope="module")
def yard(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FaultCluster]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("yard")
    with contextlib.ExitStack() as stack:
        docker = stack.enter_context(dockerd(disk_bytes=DISK_BYTES))
        flags = (*PLANES["containers"], "--docker-host", docker.url, "--managers", "1")
        cluster = stack.enter_context(local_cluster(directory / "skep", *flags, stack=None))
        net = Net("containers", cluster, directory, docker)
        stack.callback(net.close)
        yield FaultCluster(net, docker)


@pytest.fixture(autouse=True)
def remove_services(yard: FaultCluster) -> Iterator[None]:
    yield
    yard.net.clean_up()


# ---------------------------------------------------------------------- infrastructure failures


def test_update_survives_repeated_dockerd_crashes(yard: FaultCluster) -> None:
    spec = yard.spec("rolled", replicas=REPLICAS)
    yard.create(spec)
    service = yard.change(spec, env=pairs({"RELEASE": "two"}))
    for count in (1, 3, 5):
        yard.wait_for_new_tasks(service, count)
        yard.docker.kill()
        yard.docker.start()
    yard.wait_converged(service)
    # The outages were brief, so no task was affected.
    assert yard.failed_tasks(service) == []
    yard.remove_and_check_no_leaks(service)


def test_cgroups_of_an_interrupted_start_are_removed(yard: FaultCluster) -> None:
    """If dockerd dies, `runc create` is killed, possibly before it has recorded its cgroups."""
    service = yard.create(yard.spec("interrupted"))
    [task] = yard.tasks(service)
    path = f"skep/{task.node_id}/containers"
    parents = [*CGROUPS.glob(path), *CGROUPS.glob(f"*/{path}")]
    assert parents
    for parent in parents:
        (parent / ("0" * 64)).mkdir(exist_ok=True)
    yard.remove_and_check_no_leaks(service)


def test_tasks_survive_agent_crashes_during_pull_and_start(yard: FaultCluster) -> None:
    image = make_image({"big": os.urandom(2_000_000)})
    with served(Registry(bytes_per_s=1_000_000)) as registry:
        # To resolve a tag, Podman would pull the image before the service is created.
        pinned = f"{registry.put('team/web', '1', image)}@{image.digest}"
        spec = yard.spec("pulled", pinned, replicas=REPLICAS)
        service = yard.create(spec, is_awaited=False)
        eventually(lambda: registry.blobs_in_flight, CONVERGED_S, "the pull has started")
        yard.kill_agents()
        registry.bytes_per_s = None
        eventually(lambda: yard.running(service), CONVERGED_S, "the first containers have started")
        yard.kill_agents()
        yard.wait_converged(service)
    assert yard.failed_tasks(service) == []
    yard.remove_and_check_no_leaks(service)


def test_service_recovers_after_node_reboot(yard: FaultCluster) -> None:
    secret = yard.net.sdk.secrets.create(SecretSpec(name=yard.net.name("key"), data=b"honey"))
    spec = yard.spec("booted", replicas=REPLICAS, secrets=(FileReference(name=secret.name),))
    service = yard.create(spec)
    yard.remains.reboot("w2")
    yard.wait_converged(service)
    yard.remove_and_check_no_leaks(service)


# -------------------------------------------------------------------------- container failures


PIDS = 20
UNLIMITED = Resources()
FORKS = "while :; do sleep 1000 & done"


@dataclass(frozen=True)
class FailureCase:
    """A service that cannot run, with the expected final state and error of its tasks."""

    state: TaskState
    error: str
    exit_codes: tuple[int | None, ...] = (None,)
    image: str = BUSYBOX
    limits: Resources = UNLIMITED
    command: tuple[str, ...] = ()
    prediction: str = ""
    """The error of a replacement, which is checked while it waits, and is rejected instead."""


BAD = {
    "missing": FailureCase(TaskState.REJECTED, "has no such image", image="team/nosuch:1"),
    "foreign": FailureCase(
        TaskState.REJECTED, "is built for s390x; this node is", image="team/foreign:1"
    ),
    "silent": FailureCase(TaskState.REJECTED, "has no default command", image="team/silent:1"),
    # The image claims this node's architecture, but contains a foreign executable.
    "liar": FailureCase(
        TaskState.FAILED,
        "exec /bin/foreign: exec format error (the executable is built for another architecture",
        # The exit codes of runc 1.1 and 1.3.
        exit_codes=(1, 255),
        image="team/liar:1",
        command=("/bin/foreign",),
        prediction="is built for another architecture",
    ),
    "forks": FailureCase(
        TaskState.FAILED,
        f"can't fork: Resource temporarily unavailable (its limit is {PIDS} processes)",
        exit_codes=(2,),
        limits=Resources(pids=PIDS),
        command=("sh", "-c", FORKS),
    ),
    "eats": FailureCase(
        TaskState.FAILED,
        "out of memory: its limit is 16777216 bytes (OOM)",
        exit_codes=(137,),
        limits=Resources(memory_bytes=16 << 20),
        command=("tail", "/dev/zero"),
    ),
}


def foreign_program() -> bytes:
    """Return busybox with the ELF header of another architecture."""
    program = bytearray(BUSYBOX_FILE.read_bytes())
    program[18:20] = (22).to_bytes(2, sys.byteorder)  # e_machine: S/390
    return bytes(program)


@pytest.fixture(scope="module")
def bad(yard: FaultCluster) -> Iterator[dict[str, Service]]:
    """All failing services, created together because their restarts take time."""
    with served(Registry()) as registry:
        registry.put("team/foreign", "1", make_image(architecture="s390x"))
        registry.put("team/silent", "1", make_image(Cmd=[]))
        registry.put("team/liar", "1", make_image({"bin/foreign": foreign_program()}))
        services = {}
        for name, case in BAD.items():
            image = case.image if case.image == BUSYBOX else f"{registry.server}/{case.image}"
            spec = yard.spec(name, image, command=case.command)
            spec = replace(spec, task=replace(spec.task, limits=case.limits))
            services[name] = yard.create(spec, is_awaited=False)
            yard.net.keep(spec.name)
        yield services


@pytest.mark.parametrize("name", BAD)
def test_failing_service_reports_cause_and_backs_off(
    name: str, yard: FaultCluster, bad: dict[str, Service]
) -> None:
    service, expected = bad[name], BAD[name]

    def pauses() -> list[int]:
        return [(t.start_at_ns or t.created_at_ns) - t.created_at_ns for t in yard.tasks(service)]

    eventually(lambda: pauses()[-1] >= SECOND_NS, CONVERGED_S, "the restart delay has grown")
    delays = pauses()  # Another attempt may start at any moment.
    assert delays == sorted(delays)

    def list_diagnosed() -> list[Task]:
        return [t for t in yard.failed_tasks(service) if not yard.was_reported_without_details(t)]

    for task in eventually(list_diagnosed, CONVERGED_S, "the engine has described a failure"):
        if expected.prediction and task.status.state is TaskState.REJECTED:
            assert expected.prediction in task.status.error
            continue
        assert task.status.state is expected.state
        assert task.status.exit_code in expected.exit_codes
        assert expected.error in task.status.error


def test_failed_services_leak_nothing(yard: FaultCluster, bad: dict[str, Service]) -> None:
    yard.remove_and_check_no_leaks(*bad.values())


def test_rejected_replacement_leaks_nothing(yard: FaultCluster) -> None:
    """Only a preflight container runs on the node of the replacement."""
    spec = yard.spec("checked")

    def pin(node: str) -> TaskSpec:
        return replace(spec.task, placement=Placement(constraints=(f"node.hostname=={node}",)))

    yard.create(replace(spec, task=pin("w1")))
    service = yard.change(replace(spec, task=pin("w2")), command=("/bin/missing",))
    (rejected, *_) = eventually(lambda: yard.failed_tasks(service), CONVERGED_S, "a task failed")
    assert rejected.status.state is TaskState.REJECTED
    yard.remove_and_check_no_leaks(service)


def test_task_ignoring_stop_signal_is_killed_and_reported(yard: FaultCluster) -> None:
    ignores = "trap '' TERM; while :; do sleep 10000; done"
    spec = yard.spec("stubborn", command=("sh", "-c", ignores), stop_grace_ns=SECOND_NS)
    yard.create(spec)
    service = yard.change(spec, env=pairs({"RELEASE": "two"}))
    yard.wait_converged(service)
    old = yard.tasks(service)[0].status
    assert (old.state, old.exit_code, old.reason) == (TaskState.SHUTDOWN, 137, TaskReason.KILLED)
    yard.remove_and_check_no_leaks(service)


def test_fork_loop_is_limited_and_leaks_nothing(yard: FaultCluster) -> None:
    bomb = "(while :; do sleep 1000 & done) & exec tail -f /dev/null"
    spec = yard.spec("bomb", command=("sh", "-c", bomb), stop_grace_ns=0)
    service = yard.create(replace(spec, task=replace(spec.task, limits=Resources(pids=PIDS))))
    (name,) = yard.running(service)

    def count() -> int:
        return len(yard.docker.get(f"/containers/{name}/top")["Processes"])

    eventually(lambda: count() >= PIDS - 1, CONVERGED_S, "the process limit is reached")
    assert count() <= PIDS
    yard.remove_and_check_no_leaks(service)


@pytest.mark.skipif(
    podman.IS_ENABLED,
    reason=(
        "Podman's database is on the full disk, so it cannot remove the container that filled it"
    ),
)
def test_full_disk_is_reported_and_reclaimed(yard: FaultCluster) -> None:
    """A container fills its node's disk and exits, and is removed to free space for an image."""
    fill = ("dd", "if=/dev/zero", "of=/fill", "bs=1M")
    spec = yard.spec("hog", command=fill)
    once = replace(spec.task, restart=RestartPolicy(condition=RestartCondition.NONE))
    hog = yard.create(replace(spec, task=once), is_awaited=False)
    eventually(lambda: yard.failed_tasks(hog), CONVERGED_S, "the disk is full")
    status = yard.failed_tasks(hog)[0].status
    assert (status.state, status.exit_code) == (TaskState.FAILED, 1)
    # The error comes from the container's logs, unless there was no space to write them.
    assert re.search("node's disk( or a volume)? is full", reveal(status.error))
    with served(Registry()) as registry:
        image = registry.put("team/late", "1", make_image({"big": os.urandom(2_000_000)}))
        late = yard.create(yard.spec("late", image))
    yard.remove_and_check_no_leaks(hog, late)
