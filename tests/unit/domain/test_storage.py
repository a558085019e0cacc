"""Tests for the storage model: which mounts hold data, and which tasks must not overlap."""

from __future__ import annotations

import pytest

from skep.domain.base import ServiceId, TaskId, pairs, replace
from skep.domain.rows.objects import Task
from skep.domain.spec.service import ServiceMode, ServiceSpec, UpdateOrder, UpdatePolicy
from skep.domain.spec.storage import SHARED, Mount, MountKind
from skep.domain.storage import (
    StorageKind,
    forbids_overlap,
    has_writable_storage,
    storage_of,
    write_same_storage,
)
from tests.unit.domain.mounts import bind, service
from tests.unit.manager.states import make_mount


def kinds(spec: ServiceSpec) -> list[StorageKind]:
    return [storage.kind for storage in storage_of(spec)]


@pytest.mark.parametrize(
    ("mount", "kind"),
    [
        (make_mount("data"), StorageKind.LOCAL),
        (make_mount("data-{{.Task.Slot}}"), StorageKind.LOCAL),
        (make_mount("data", driver=SHARED), StorageKind.SHARED),
        (make_mount("data", driver_options=(("type", "nfs"),)), StorageKind.SHARED),
        (make_mount("data", driver="rexray"), StorageKind.SHARED),
        (make_mount(), StorageKind.ANONYMOUS),
        (bind("/srv/pg"), StorageKind.BIND),
        (bind("/runner/data"), StorageKind.BIND),
        (bind("/run/../srv/pg"), StorageKind.BIND),
    ],
)
def test_mounts_that_hold_data(mount: Mount, kind: StorageKind) -> None:
    assert kinds(service(mount)) == [kind]


@pytest.mark.parametrize(
    "mount",
    [
        *map(bind, ("/var/run/docker.sock", "//run/", "/proc", "/sys/fs", "/dev/ttyUSB0")),
        *map(bind, ("/etc/localtime", "/etc/hostname", "/home/me/agent.sock")),
        make_mount("cache-{{.Task.ID}}"),
        make_mount(driver_options=(("type", "tmpfs"),)),
        Mount(kind=MountKind.TMPFS, target="/tmp"),
    ],
)
def test_mounts_that_hold_no_data(mount: Mount) -> None:
    assert kinds(service(mount)) == []


def test_anonymous_volumes_are_storage_only_for_a_single_replica() -> None:
    single = service(make_mount())
    assert kinds(replace(single, replicas=0)) == [StorageKind.ANONYMOUS]
    assert kinds(replace(single, replicas=2)) == []
    assert kinds(replace(single, mode=ServiceMode.GLOBAL)) == []
    assert kinds(replace(single, mode=ServiceMode.REPLICATED_JOB)) == []
    assert kinds(replace(single, task=replace(single.task, scratch_volumes=True))) == []


def test_tasks_reveal_volumes_that_only_the_image_declares() -> None:
    task = Task(id=TaskId("t"), service_id=ServiceId("s"), service_name="db", revision=1, slot=1)
    assert not has_writable_storage(service(), [task])
    assert has_writable_storage(service(), [replace(task, volumes=(("/data", "db_data"),))])


def test_explicit_update_order_overrides_overlap_default() -> None:
    start_first = UpdatePolicy(order=UpdateOrder.START_FIRST)
    assert forbids_overlap(service(make_mount("data")))
    assert not forbids_overlap(service(make_mount("data"), update=start_first))
    assert not forbids_overlap(service(make_mount("data", is_read_only=True)))
    assert forbids_overlap(service(update=UpdatePolicy(order=UpdateOrder.STOP_FIRST)))


@pytest.mark.parametrize(
    ("first", "second", "overlaps"),
    [
        (make_mount("a"), make_mount("a"), True),
        (make_mount("a"), make_mount("b"), False),
        (make_mount("a"), make_mount("a", subpath="x"), True),
        (make_mount("a", subpath="x"), make_mount("a", subpath="y"), False),
        (make_mount(), make_mount(), False),
        (bind("/srv/pg/"), bind("/srv"), True),
        (bind("/srv/pg"), bind("/srv/pg2"), False),
        (bind("/"), bind("/srv"), False),
    ],
)
def test_overlap_of_two_mounts(first: Mount, second: Mount, overlaps: bool) -> None:
    first_storage, second_storage = storage_of(service(first, second))
    assert (
        first_storage.overlaps(second_storage) is second_storage.overlaps(first_storage) is overlaps
    )


def test_differently_named_volumes_can_share_storage() -> None:
    def service_with_volume(name: str, **options: str) -> ServiceSpec:
        return service(make_mount(name, driver_options=pairs(options)))

    bound = service_with_volume("a", type="none", o="bind", device="/srv/pg")
    assert write_same_storage(
        bound, service_with_volume("b", type="none", o="rw,bind", device="/srv/pg/")
    )
    assert write_same_storage(bound, service(bind("/srv")))
    assert not write_same_storage(
        bound, service_with_volume("b", type="none", o="bind", device="/srv/db")
    )
    nfs = service_with_volume("a", type="nfs", o="addr=nas,rw", device=":/pg")
    assert write_same_storage(
        nfs, service_with_volume("b", type="nfs", o="addr=nas", device=":/pg")
    )
    assert not write_same_storage(
        nfs, service_with_volume("b", type="nfs", o="addr=other", device=":/pg")
    )
    memory = {"type": "tmpfs", "device": "tmpfs"}
    assert not write_same_storage(
        service_with_volume("a", **memory), service_with_volume("b", **memory)
    )
