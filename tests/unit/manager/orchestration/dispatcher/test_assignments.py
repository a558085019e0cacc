"""Assignments that sessions send: tasks, and the files and credentials they need."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from skep.api import codec
from skep.domain.base import SECOND_NS, NodeId, ServiceId, TaskId, replace
from skep.domain.messages.session import (
    Assignment,
    AssignmentKind,
    AssignmentSet,
    FileDependency,
    FileKind,
    LeaderMessage,
    RegistryCredentials,
)
from skep.domain.principal import CLUSTER_PRINCIPAL
from skep.domain.rows.objects import Task, TaskStatus
from skep.domain.rows.states import DesiredState, TaskState
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import CONFIG_LIMIT_BYTES, FileReference
from skep.manager.orchestration.dispatcher.core.assignments import (
    FRAME_ASSIGNMENTS,
    FRAME_BYTES,
    SentAssignments,
    affects_worker,
    task_dependencies,
)
from tests.unit.manager.build import service_spec, task
from tests.unit.manager.orchestration.dispatcher.support import (
    DEPENDENCIES,
    FakeDependencies,
    file_dependency,
)

MIB = 1024 * 1024


def plain_assignment(row: Task) -> Assignment:
    return Assignment(task=row, spec=service_spec(), principal=CLUSTER_PRINCIPAL)


def spec_using(
    *, configs: str = "", secrets: str = "", image: str = "", engine: str = "docker"
) -> ServiceSpec:
    def uses(ids: str) -> tuple[FileReference, ...]:
        return tuple(FileReference(name=f"name-{id_}", id=id_) for id_ in ids)

    run = RunSpec(image=image, command=("serve",), configs=uses(configs), secrets=uses(secrets))
    return ServiceSpec(name="web", task=TaskSpec(run=run, engine=engine))


def task_of(service: str, id_: str, desired: DesiredState = DesiredState.RUNNING) -> Task:
    return task(id_, TaskState.ASSIGNED, desired, service_id=ServiceId(service))


def as_failed(row: Task) -> Task:
    return replace(row, status=TaskStatus(state=TaskState.FAILED))


# ----------------------------------------------------------------------------------- tasks


def test_first_set_is_complete_and_later_sets_are_incremental() -> None:
    sent = SentAssignments()
    a, b, c = (task(id_, TaskState.ASSIGNED) for id_ in "abc")
    assert sent.update([a, b], DEPENDENCIES) == [
        AssignmentSet(
            kind=AssignmentKind.COMPLETE,
            sequence=1,
            assignments=(plain_assignment(a), plain_assignment(b)),
        )
    ]
    stopped = replace(a, desired_state=DesiredState.SHUTDOWN)
    assert sent.update([stopped, c], DEPENDENCIES) == [
        AssignmentSet(
            kind=AssignmentKind.INCREMENT,
            sequence=2,
            assignments=(plain_assignment(stopped), plain_assignment(c)),
            removed=(b.id,),
        )
    ]
    assert sent.update([stopped, c], DEPENDENCIES) == []
    assert sent.sequence == 2


def test_status_change_is_not_sent_back() -> None:
    sent = SentAssignments()
    sent.update([task("a", TaskState.ASSIGNED)], DEPENDENCIES)
    assert sent.update([task("a", TaskState.RUNNING)], DEPENDENCIES) == []


def test_policies_of_replaced_tasks_are_forgotten() -> None:
    sent = SentAssignments()
    for revision in range(100):
        row = replace(task(f"t{revision}", TaskState.ASSIGNED), revision=revision)
        sent.update([row], DEPENDENCIES, has_new_policies=False)
    assert len(sent._policies) == 1


def test_new_stop_policy_is_sent_for_non_terminal_tasks() -> None:
    sent, source = SentAssignments(), FakeDependencies(specs={ServiceId("a"): service_spec()})
    rows = [task_of("a", "t1"), as_failed(task_of("a", "t2")), task_of("b", "t3")]
    sent.update(rows, source)
    spec = service_spec()
    run = replace(spec.task.run, stop_grace_ns=60 * SECOND_NS)
    longer = source.specs[ServiceId("a")] = replace(spec, task=replace(spec.task, run=run))
    assert sent.update(rows, source, has_new_policies=False) == []
    [change] = sent.update(rows, source)
    assert change.assignments == (
        Assignment(task=rows[0], spec=longer, principal=CLUSTER_PRINCIPAL),
    )
    assert sent.update(rows, source) == []


def test_a_worker_without_tasks_is_sent_an_empty_set() -> None:
    assert SentAssignments().update([], DEPENDENCIES) == [
        AssignmentSet(kind=AssignmentKind.COMPLETE, sequence=1)
    ]


def test_large_set_is_split_into_frames_with_one_sequence_number() -> None:
    tasks = [task(f"t{n:03}", TaskState.ASSIGNED) for n in range(2 * FRAME_ASSIGNMENTS + 1)]
    sent = SentAssignments()
    frames = sent.update(tasks, DEPENDENCIES)
    assert [len(frame.assignments) for frame in frames] == [50, 50, 1]
    assert [frame.is_partial for frame in frames] == [True, True, False]
    assert {frame.sequence for frame in frames} == {1}
    removal = sent.update([], DEPENDENCIES)
    assert [len(frame.removed) for frame in removal] == [101]


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(
        st.dictionaries(st.sampled_from("abcdef"), st.sampled_from(DesiredState)),
        min_size=1,
        max_size=8,
    )
)
def test_applying_every_set_yields_the_desired_tasks(
    states: list[dict[str, DesiredState]],
) -> None:
    sent, held = SentAssignments(), dict[TaskId, DesiredState]()
    for state in states:
        tasks = [task(id_, TaskState.ASSIGNED, desired) for id_, desired in state.items()]
        frames = sent.update(tasks, DEPENDENCIES)
        for frame in frames:
            for task_id in frame.removed:
                del held[task_id]
            held |= {
                assignment.task.id: assignment.task.desired_state
                for assignment in frame.assignments
            }
        assert held == state == sent.tasks


# ------------------------------------------------------------------------------------- files


def shared_files() -> FakeDependencies:
    return FakeDependencies(
        specs={
            ServiceId("a"): spec_using(configs="c", secrets="s"),
            ServiceId("b"): spec_using(secrets="s"),
            ServiceId("p"): service_spec(),
        },
        files={"c": b"config", "s": b"secret", "other": b"unused"},
    )


C = file_dependency(FileKind.CONFIG, "c", b"config")
S = file_dependency(FileKind.SECRET, "s", b"secret")


def test_files_are_sent_with_first_task_and_removed_with_last() -> None:
    sent, source = SentAssignments(), shared_files()
    [first] = sent.update([task_of("p", "t0")], source)
    assert (first.files, first.files_removed) == ((), ())
    [second] = sent.update([task_of("p", "t0"), task_of("b", "t1")], source)
    assert (second.files, [assignment.task.id for assignment in second.assignments]) == (
        (S,),
        ["t1"],
    )
    [third] = sent.update([task_of("p", "t0"), task_of("b", "t1"), task_of("a", "t2")], source)
    assert third.files == (C,)
    [fourth] = sent.update([task_of("p", "t0"), task_of("a", "t2")], source)
    assert (fourth.files, fourth.files_removed) == ((), ())
    stopped = task_of("a", "t2", DesiredState.SHUTDOWN)
    [fifth] = sent.update([task_of("p", "t0"), stopped], source)
    assert (fifth.files, fifth.files_removed) == ((), ("c", "s"))
    assert sent.update([task_of("p", "t0"), stopped], source) == []


def test_terminal_task_only_removes_its_files() -> None:
    sent, source = SentAssignments(), shared_files()
    sent.update([task_of("b", "t1")], source)
    assert sent.update([as_failed(task_of("b", "t1"))], source) == [
        AssignmentSet(kind=AssignmentKind.INCREMENT, sequence=2, files_removed=("s",))
    ]
    [again] = sent.update([as_failed(task_of("b", "t1")), task_of("b", "t2")], source)
    assert again.files == (S,)


def test_complete_set_only_has_files_of_active_tasks() -> None:
    source = shared_files()
    [complete] = SentAssignments().update(
        [as_failed(task_of("a", "t1")), task_of("b", "t2")], source
    )
    assert complete.files == (S,)
    [ready] = SentAssignments().update([task_of("a", "t1", DesiredState.READY)], source)
    assert ready.files == (C, S)


def test_missing_file_is_sent_once_it_exists() -> None:
    sent, source = SentAssignments(), shared_files()
    del source.files["s"]
    [first] = sent.update([task_of("b", "t1")], source)
    assert first.files == ()
    assert sent.update([task_of("b", "t1")], source) == []
    source.files["s"] = b"secret"
    [second] = sent.update([task_of("b", "t1")], source)
    assert (second.files, second.assignments) == ((S,), ())


def test_frames_are_limited_by_size_and_files_precede_assignments() -> None:
    ids = "ABCDEFGHIJ"
    source = FakeDependencies(
        specs={ServiceId("a"): spec_using(configs=ids)},
        files={id_: b"x" * (CONFIG_LIMIT_BYTES // 2) for id_ in ids},
    )
    frames = SentAssignments().update([task_of("a", f"t{n}") for n in range(60)], source)
    kinds = "".join("f" * len(frame.files) + "a" * len(frame.assignments) + "|" for frame in frames)
    assert kinds == "fff|fff|fff|f" + "a" * 50 + "|" + "a" * 10 + "|"
    assert [frame.is_partial for frame in frames] == [True] * 4 + [False]
    assert {frame.sequence for frame in frames} == {1}
    largest = max(len(codec.encode(LeaderMessage(assignments=frame))) for frame in frames)
    assert largest < FRAME_BYTES + CONFIG_LIMIT_BYTES


def test_specs_count_toward_frame_size() -> None:
    long = replace(spec_using(), labels=(("k", "x" * 200_000),))
    source = FakeDependencies(specs={ServiceId("a"): long})
    frames = SentAssignments().update([task_of("a", f"t{n:02}") for n in range(20)], source)
    assert [len(frame.assignments) for frame in frames] == [6, 6, 6, 2]
    largest = max(len(codec.encode(LeaderMessage(assignments=frame))) for frame in frames)
    assert largest < FRAME_BYTES + 200_000 + MIB // 10


# ------------------------------------------------------------------------------ credentials


def test_credentials_are_sent_for_registries_of_active_tasks() -> None:
    source = FakeDependencies(
        specs={
            ServiceId("a"): spec_using(image="r.io/app:1"),
            ServiceId("h"): spec_using(image="nginx"),
            ServiceId("p"): spec_using(image="r.io/app", engine="process"),
            ServiceId("x"): spec_using(image="NO NAME"),
        },
        passwords={"r.io": "1", "docker.io": "2", "other.io": "3"},
    )
    sent = SentAssignments()
    [first] = sent.update([task_of("p", "t0"), task_of("x", "t1")], source)
    assert (first.credentials, first.has_credentials) == ((), False)
    r, hub = source.login("r.io", ""), source.login("docker.io", "")
    [second] = sent.update([task_of("p", "t0"), task_of("a", "t2"), task_of("h", "t3")], source)
    assert (second.credentials, second.has_credentials) == ((hub, r), True)
    assert sent.update([task_of("p", "t0"), task_of("a", "t2"), task_of("h", "t3")], source) == []
    # A task may be waiting for the correct password to pull its image.
    source.passwords["r.io"] = "new"
    [third] = sent.update([task_of("p", "t0"), task_of("a", "t2"), task_of("h", "t3")], source)
    assert third == AssignmentSet(
        kind=AssignmentKind.INCREMENT,
        sequence=3,
        credentials=(hub, RegistryCredentials(server="r.io", username="u", password="new")),  # type: ignore[arg-type]
        has_credentials=True,
    )
    [last] = sent.update([task_of("p", "t0")], source)
    assert (last.credentials, last.has_credentials) == ((), True)


def test_pre_start_hook_images_add_registries() -> None:
    spec = spec_using(image="r.io/app:1")
    hooks = (
        Hook(image="other.io/tools", is_per_replica=True),
        Hook(image="docker.io/job"),
        Hook(is_per_replica=True),
    )
    run = replace(spec.task.run, pre_start=hooks)
    dependencies = task_dependencies(replace(spec.task, run=run), "shop")
    assert (dependencies.servers, dependencies.stack) == (("r.io", "other.io"), "shop")


# --------------------------------------------------------------------------------- combined


@pytest.mark.slow
@settings(deadline=None)
@given(
    st.lists(
        st.dictionaries(
            st.sampled_from("uvwxyz"),
            st.tuples(st.sampled_from(DesiredState), st.booleans()),
        ),
        min_size=1,
        max_size=8,
    )
)
def test_worker_holds_exactly_the_files_of_its_active_tasks(
    states: list[dict[str, tuple[DesiredState, bool]]],
) -> None:
    services = dict(zip("uvwxyz", "aabbpp", strict=True))
    sent, source, files = SentAssignments(), shared_files(), dict[str, FileDependency]()
    for state in states:
        rows = [
            as_failed(row) if is_terminal else row
            for id_, (desired, is_terminal) in state.items()
            for row in (task_of(services[id_], id_, desired),)
        ]
        active = [row for row in rows if row.is_wanted and not row.is_terminal]
        uses = {"a": {"c", "s"}, "b": {"s"}, "p": set[str]()}
        needed = {id_ for row in active for id_ in uses[row.service_id]}
        for frame in sent.update(rows, source):
            for id_ in frame.files_removed:
                del files[id_]
            for file in frame.files:
                assert file.id in needed
                assert file.id not in files
                files[file.id] = file
        assert files.keys() == needed


def test_status_change_affects_worker_only_if_task_terminates_or_drains() -> None:
    old = task("t1", TaskState.STARTING, node_id=NodeId("n1"))
    running = replace(old, status=TaskStatus(state=TaskState.RUNNING))
    assert not affects_worker(running, old)
    for changed in (
        replace(old, status=TaskStatus(state=TaskState.FAILED)),
        replace(old, desired_state=DesiredState.SHUTDOWN),
        replace(old, node_id=NodeId("n2")),
    ):
        assert affects_worker(changed, old)
    stopping = replace(old, desired_state=DesiredState.SHUTDOWN)
    assert affects_worker(replace(stopping, status=TaskStatus(is_healthy=False)), stopping)
    assert affects_worker(old, None)
    assert affects_worker(old, old)
