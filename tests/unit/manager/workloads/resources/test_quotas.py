"""Tests for deployer quotas and for which user an object is charged to."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Any

import pytest

from skep.domain.base import ServiceId, Struct, replace
from skep.domain.compatibility import FEATURE_LEVEL
from skep.domain.messages.control import (
    CreateNetworkRequest,
    CreateServiceRequest,
    PauseJobRequest,
    UpdateServiceRequest,
)
from skep.domain.messages.files import CreateConfigRequest, CreateVolumeRequest
from skep.domain.rows.objects import Cluster, Service
from skep.domain.rows.users import Usage
from skep.domain.spec.jobs import JobStatus, Overlap, Run, Schedule
from skep.domain.spec.service import (
    DOCKER,
    FailureAction,
    LogPolicy,
    NetworkSpec,
    RunSpec,
    ServiceMode,
    ServiceSpec,
    TaskSpec,
    UpdatePolicy,
)
from skep.domain.spec.storage import ConfigSpec, Mount, MountKind
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.workloads.resources.core.quotas import count_of
from tests.unit.manager.build import service_spec
from tests.unit.manager.workloads.quotas import QuotaApi, expect_denied, with_api

pytestmark = pytest.mark.slow


def test_desired_tasks_count_before_they_are_created(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await api.create("dora", "web", replicas=8)
        await expect_denied(
            api.create("dora", "api", replicas=3),
            "deployer dora would have 11 tasks, but the limit is 10",
            "skep user limit dora --tasks N",
        )
        await expect_denied(api.update("dora", "web", replicas=11), "11 tasks")
        # A global service needs one task on each of the three nodes.
        await expect_denied(api.create("dora", "agent", mode=ServiceMode.GLOBAL), "11 tasks")
        await api.create("dora", "api", replicas=2)
        assert (await api.usage("dora")).tasks == 10
        # Other deployers have separate quotas, and admins have none.
        await api.create("eve", "shop", replicas=10)
        await api.create("admin", "big", replicas=1_000)

    with_api(monkeypatch, body)


def test_objects_and_their_bytes_are_counted(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await api.config("dora", "one", 1_500)
        await expect_denied(api.config("dora", "two", 501), "2001 bytes", "the limit is 2000")
        await api.config("dora", "two", 100)
        await api.config("dora", "three", 100)
        await expect_denied(api.config("dora", "four", 1), "4 services, networks", "the limit is 3")
        await api.remove("dora", "Config", "one")
        assert await api.usage("dora") == Usage(user="dora", objects=2, data_bytes=200)
        await api.config("dora", "four", 1_800)

    with_api(monkeypatch, body)


def test_tasks_that_rollback_would_restore_still_count(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        for name, action in (("web", FailureAction.ROLLBACK), ("api", FailureAction.PAUSE)):
            await api.create("dora", name, replicas=9)
            log = LogPolicy(max_files=3)
            policy = UpdatePolicy(failure_action=action)
            await api.update("dora", name, replicas=1, log=log, update=policy)
            assert (await api.usage("dora")).tasks == (9 if name == "web" else 1)
            await api.update("admin", name, replicas=1, log=log)

    with_api(monkeypatch, body)


def test_labels_and_driver_options_count_as_data(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        labels = (("note", "x" * 1_996),)
        options = (("device", "tmpfs"), ("o", ",".join(["noexec"] * 300)), ("type", "tmpfs"))
        config = ConfigSpec(name="one", data=b"x", labels=labels)
        requests: tuple[tuple[str, type[Struct], dict[str, Any]], ...] = (
            ("Config", CreateConfigRequest, {"spec": config}),
            ("Network", CreateNetworkRequest, {"spec": NetworkSpec(name="one", labels=labels)}),
            ("Volume", CreateVolumeRequest, {"name": "one", "labels": labels}),
            ("Volume", CreateVolumeRequest, {"name": "one", "driver_options": options}),
        )
        await api.config("dora", "two", 1)
        for kind_name, kind, fields in requests:
            await expect_denied(
                api.call("dora", f"Create{kind_name}", kind, **fields), "bytes of configs"
            )

    with_api(monkeypatch, body)


def test_overlapping_job_runs_are_counted_in_advance(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        job = ServiceMode.REPLICATED_JOB
        overlapping = Schedule(cron="* * * * *", overlap=Overlap.ALLOW)
        await expect_denied(api.create("dora", "job", mode=job, schedule=overlapping), "100 tasks")
        global_job = ServiceMode.GLOBAL_JOB
        await expect_denied(
            api.create("dora", "job", mode=global_job, schedule=overlapping), "300 tasks"
        )
        await api.create("dora", "job", mode=job, schedule=Schedule(cron="* * * * *"))

    with_api(monkeypatch, body)


def test_waiting_run_is_not_counted_on_top_of_active_run() -> None:
    active = Run(number=1, revision=1, desired=3, started_at_ns=0)
    job = JobStatus(runs=(active, replace(active, number=2, is_waiting=True)))
    spec = service_spec(mode=ServiceMode.REPLICATED_JOB, replicas=3)
    service = Service(id=ServiceId("s1"), name="web", spec=spec, job=job)
    assert count_of(Tables(), service).tasks == 3


def test_changes_batched_in_one_command_are_counted_once(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await api.config("dora", "one", 10)
        await api.config("eve", "two", 20)
        await asyncio.gather(
            api.remove("dora", "Config", "one"),
            api.remove("eve", "Config", "two"),
            api.config("dora", "three", 30),
        )
        await api.config("eve", "four", 40)
        assert await api.usage("dora") == Usage(user="dora", objects=1, data_bytes=30)
        assert await api.usage("eve") == Usage(user="eve", objects=1, data_bytes=40)

    with_api(monkeypatch, body)


def test_deployer_can_change_but_not_grow_service_over_quota(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        await api.create("admin", "web", replicas=100)
        await api.update("dora", "web", replicas=100, labels=(("a", "b"),))
        assert (await api.usage("dora")).tasks == 100
        await expect_denied(api.update("dora", "web", replicas=101), "101 tasks")
        await api.update("dora", "web", replicas=90)
        await expect_denied(api.create("dora", "api"), "91 tasks")
        await api.update("admin", "web", replicas=100)
        assert (await api.usage("dora")).tasks == 0
        await api.create("dora", "api")

    with_api(monkeypatch, body)


def test_rate_limit_counts_bytes_written_not_request_size(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        labels = (("note", "x" * 200_000),)
        job, daily = ServiceMode.REPLICATED_JOB, Schedule(cron="0 3 * * *")
        await api.create("admin", "job", mode=job, schedule=daily, labels=labels)
        started_at = api.now()
        for turn in range(40):
            await api.call("dora", "PauseJob", PauseJobRequest, ref="job", pause=turn % 2 == 0)
        # 8 MB in total, of which the first 4 MiB are not delayed.
        assert 3 < api.now() - started_at < 4

    with_api(monkeypatch, body)


def test_volumes_are_counted_before_tasks_create_them(monkeypatch: pytest.MonkeyPatch) -> None:
    """One volume per slot and mount can add up to hundreds of thousands."""

    def mounting(*sources: str) -> TaskSpec:
        mounts = tuple(
            Mount(kind=MountKind.VOLUME, source=source, target=f"/{number}")
            for number, source in enumerate(sources)
        )
        return TaskSpec(engine=DOCKER, run=RunSpec(image="web", mounts=mounts))

    async def body(api: QuotaApi) -> None:
        one_mount = mounting("a-{{.Task.Slot}}")

        async def write(method: str, kind: type[Struct], task: TaskSpec, count: int) -> None:
            ref = {"ref": "web"} if method == "UpdateService" else {}
            service = ServiceSpec(name="web", task=task, replicas=count)
            await api.call("dora", method, kind, spec=service, **ref)

        await expect_denied(
            write("CreateService", CreateServiceRequest, one_mount, 3), "4 services, networks"
        )
        await write("CreateService", CreateServiceRequest, one_mount, 2)
        await expect_denied(
            write("UpdateService", UpdateServiceRequest, one_mount, 3), "4 services, networks"
        )
        two_mounts = mounting("a-{{.Task.Slot}}", "b-{{.Task.Slot}}")
        await expect_denied(
            write("UpdateService", UpdateServiceRequest, two_mounts, 2), "services, networks"
        )
        for number in (1, 2):
            await api.call("dora", "CreateVolume", CreateVolumeRequest, name=f"a-{number}")
        await write("UpdateService", UpdateServiceRequest, one_mount, 1)
        await write("UpdateService", UpdateServiceRequest, one_mount, 2)

    with_api(monkeypatch, body)


def test_deployer_cannot_exhaust_address_pool(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await api.store.update(
            partial(Transaction.create, row=Cluster(id="c1", block=32, feature_level=FEATURE_LEVEL))
        )

        async def network(user: str, name: str, subnet: str) -> None:
            network_spec = NetworkSpec(name=name, subnet=subnet)
            await api.call(user, "CreateNetwork", CreateNetworkRequest, spec=network_spec)

        await expect_denied(network("dora", "all", "10.0.0.0/8"), "deployer dora", "25%", "smaller")
        await network("dora", "one", "10.64.0.0/11")
        await network("dora", "two", "10.96.0.0/11")
        await expect_denied(network("dora", "three", "10.1.0.0/24"), "25%")
        await network("dora", "outside", "172.16.0.0/12")
        await network("eve", "three", "10.1.0.0/24")
        await network("admin", "all", "10.0.0.0/8")

    with_api(monkeypatch, body)


def test_log_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        log = LogPolicy(max_bytes=90_000 << 30, max_files=1_000)
        await expect_denied(api.create("dora", "web", log=log), "bytes of log", "--log N")
        many = LogPolicy(max_bytes=1, max_files=1_000)
        await expect_denied(api.create("dora", "web", log=many), "bytes of log", "--log N")
        for size in ("90000g", "1e15"):
            options = (("max-size", size),)
            await expect_denied(api.create("dora", "web", log_options=options), "bytes of log")
        await api.create("dora", "web", log=LogPolicy(max_bytes=50 << 20, max_files=2))
        await api.create("admin", "api", log=log)

    with_api(monkeypatch, body)
