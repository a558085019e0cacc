"""What nodes hold and run for a user is limited per user and per preview, after expansion."""

from __future__ import annotations

import asyncio
import stat
from typing import Any
from unittest import mock

import pytest

from skep.domain import bundles
from skep.domain.base import SECOND_NS, NodeId, VolumeId, pairs, replace
from skep.domain.fairness import Pacer, account_of
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.files import CreateConfigRequest, CreateSecretRequest
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.options.option import with_value
from skep.domain.rows.copies import RetainedCopy
from skep.domain.rows.images import Blob, Image
from skep.domain.rows.objects import Revision, Service, Task, Volume
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.restores import Restore, RestorePart, RestoreTarget
from skep.domain.rows.states import DesiredState
from skep.domain.rows.users import Quota, User, UserRole
from skep.domain.spec.autoscale import AutoscaleSpec
from skep.domain.spec.preview import PreviewSpec
from skep.domain.spec.service import HealthCheck, LogPolicy, ServiceSpec, StackSpec
from skep.domain.spec.storage import (
    ConfigSpec,
    FileReference,
    LocalPath,
    Mount,
    MountKind,
    ProjectMount,
    SecretSpec,
)
from skep.errors import CallError, Rejected
from skep.manager.controllers.autoscaler.core.decisions import Decision, write_decision
from skep.manager.database.store.core.tables import Tables
from skep.manager.database.store.core.transaction import Transaction
from skep.manager.operations.core.step import Step
from skep.manager.operations.restores.core.steps import find_job
from skep.manager.orchestration.dispatcher.core.dependencies import Dependencies
from skep.manager.orchestration.services.principals import revision_principal
from skep.manager.workloads.images.core.registry import store_image
from skep.manager.workloads.resources.core.volumes import check_retained_quota
from skep.worker.engine.docker.adapters.volumes import ensure_volumes
from tests.support.ledger import build_ledger
from tests.unit.manager.api.control.deployers import spec
from tests.unit.manager.workloads.quotas import (
    PREVIEW,
    QuotaApi,
    add_task,
    deploy,
    deploy_service,
    expect_denied,
    set_quota,
    with_api,
)

MIB = 1 << 20
FILE = bundles.Entry(path=b"", mode=stat.S_IFREG | 0o644, data=bytes(MIB))


def mounting(stack: str, local: LocalPath, mounts: int, replicas: int = 1) -> StackSpec:
    """Return a stack with one service that mounts a project path several times."""
    mount = Mount(
        kind=MountKind.BIND,
        source="/project/data",
        target="",
        is_read_only=True,
        project=ProjectMount(path=local.path),
    )
    service = spec(
        f"{stack}_web", mounts=tuple(replace(mount, target=f"/{n}") for n in range(mounts))
    )
    services = (replace(service, replicas=replicas),)
    return StackSpec(name=stack, services=services, local_paths=(replace(local, bundle=b""),))


def tmpfs(options: str) -> Mount:
    driver_options = pairs({"type": "tmpfs", "device": "tmpfs", "o": options})
    return Mount(kind=MountKind.VOLUME, target="/tmp", driver_options=driver_options)


def with_tmpfs(name: str, options: str) -> ServiceSpec:
    return spec(name, mounts=(tmpfs(options),))


async def upload(api: QuotaApi, user: str, stack: str, *entries: bundles.Entry) -> LocalPath:
    local = bundles.describe("data", entries)
    part = SecretSpec(name=f"{stack}_part", data=local.bundle)
    await api.call(user, "CreateSecret", CreateSecretRequest, spec=part, stack=stack)
    # Only the size in the bundle counts, which nodes enforce.
    return replace(local, parts=(part.name,), expanded_bytes=1)


@pytest.mark.slow
def test_project_files_count_per_mount_and_task_across_stacks(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, memory_bytes=11 * MIB)
        one, two = [await upload(api, "dora", name, FILE) for name in ("one", "two")]
        await deploy(api, "dora", mounting("one", one, 2, replicas=3))
        await expect_denied(
            deploy(api, "dora", mounting("two", two, 5)),
            "deployer dora would use 11.0 MiB of node memory",
            "in service 'two_web'",
            "skep user limit dora --memory N",
        )
        await deploy(api, "eve", mounting("two", two, 5))
        await deploy(api, "admin", mounting("one", one, 20))
        # A change that does not increase the total is accepted.
        await deploy(api, "dora", mounting("one", one, 19))

    with_api(monkeypatch, body)


def test_small_files_count_as_pages_and_inodes(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, memory_bytes=MIB)
        root = bundles.Entry(path=b"", mode=stat.S_IFDIR | 0o755)
        files = (replace(FILE, path=b"%d" % number, data=b"x") for number in range(300))
        local = await upload(api, "dora", "one", root, *files)
        await expect_denied(deploy(api, "dora", mounting("one", local, 1)), "1.5 MiB")

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_plan_is_rejected_before_the_upload(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, memory_bytes=11 * MIB)

        async def plan(mounts: int) -> None:
            stack = mounting("one", bundles.describe("data", [FILE]), mounts)
            request = PlanStackRequest(deploy=DeployStackRequest(request_id="", spec=stack))
            await api.send("dora", "PlanStack", request)

        await plan(10)
        await expect_denied(plan(11), "--memory N")

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_preview_has_its_own_limits_even_for_an_admin(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        local = await upload(api, "admin", "shop-pr1", FILE)
        large = mounting("shop-pr1", local, 20, replicas=7)
        await expect_denied(
            deploy(api, "admin", large, **PREVIEW), "preview 'shop-pr1'", "--allow option:quota"
        )
        small = mounting("shop-pr1", local, 20)
        limited = with_value(small.services[0], "task.limits.memory_bytes", 16 * MIB)
        await expect_denied(
            deploy(api, "admin", replace(small, services=(limited,)), **PREVIEW),
            "its memory limit is 16.0 MiB",
        )
        await deploy(api, "admin", small, **PREVIEW)
        allowed = PreviewSpec(stack="shop", name="pr1", allow=("option:quota",))
        await deploy(api, "admin", large, **{**PREVIEW, "preview": allowed})

    with_api(monkeypatch, body)


def test_preview_does_not_take_the_agent_time_of_its_production(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        await deploy_service(api, "dora", spec("shop_web"))
        await deploy_service(api, "dora", spec("shop-pr1_web"), 1, **PREVIEW)
        view, pacer = api.store.tables, Pacer(1)
        production, preview = (
            account_of(revision_principal(view, row)) for row in view.all(Revision)
        )
        pacer.reserve(preview, 0, 10)
        assert pacer.reserve(production, 0, 10) == 0
        assert (pacer.wait_s(production, 0), pacer.wait_s(preview, 0)) == (6, 16)

    with_api(monkeypatch, body)


def test_templates_count_after_expansion(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, memory_bytes=MIB)
        for name, is_template in (("plain", False), ("template", True)):
            config = ConfigSpec(name=name, data=b'{{env "A"}}' * 200, is_template=is_template)
            await api.call("dora", "CreateConfig", CreateConfigRequest, spec=config)

        def using(name: str) -> ServiceSpec:
            return spec("one_web", env=(("A", "a" * 10_000),), configs=(FileReference(name=name),))

        await deploy_service(api, "dora", using("plain"))
        await expect_denied(deploy_service(api, "dora", using("template")), "1.9 MiB")

    with_api(monkeypatch, body)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ("size=1m,size=300m", "300.0 MiB of node memory"),
        *((o, "without a fixed size") for o in ("size=0", "size=50%", "size=1m,nr_blocks=0")),
    ],
)
def test_tmpfs_volume_counts_at_its_size(
    monkeypatch: pytest.MonkeyPatch, options: str, message: str
) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        await expect_denied(deploy_service(api, "dora", with_tmpfs("one_web", options)), message)
        await deploy_service(api, "dora", with_tmpfs("one_web", "size=64m,uid=1000"))

    with_api(monkeypatch, body)


def test_tmpfs_volume_of_a_deployer_has_a_default_size(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        await expect_denied(deploy_service(api, "dora", with_tmpfs("one_web", ""), 5), "320.0 MiB")
        for user, options in (("dora", f"uid=1,size={64 * MIB}"), ("admin", "uid=1")):
            await deploy_service(api, user, with_tmpfs(f"{user}_web", "uid=1"))
            row = await add_task(api, f"{user}_web")
            assignment = Dependencies(api.store.tables).assignment(row)
            assert assignment is not None
            assert assignment.spec.task.run.mounts == (tmpfs(options),)

    with_api(monkeypatch, body)


def test_existing_tmpfs_volume_must_have_the_declared_size() -> None:
    def ensure(existing: str, declared: Mount) -> None:
        volume = {"Name": "one_tmp", "Options": dict(tmpfs(existing).driver_options)}
        api = mock.Mock(get=mock.AsyncMock(return_value=volume))
        asyncio.run(ensure_volumes(api, [replace(declared, source="one_tmp")]))

    for declared in (tmpfs("size=4k"), replace(tmpfs(""), driver_options=())):
        with pytest.raises(Rejected, match=r"as a tmpfs of 200\.0 MiB"):
            ensure("size=200m", declared)
    ensure("size=1m", tmpfs("size=1024k,uid=1"))
    ensure("", tmpfs("size=64m"))


@pytest.mark.slow
def test_outdated_task_is_charged_until_it_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        await deploy_service(api, "dora", with_tmpfs("one_web", "size=200m"))
        old = await add_task(api, "one_web")
        for options in ("size=201m", "size=4k"):
            await deploy_service(api, "dora", with_tmpfs("one_web", options))
        other = with_tmpfs("two_web", "size=200m")
        await expect_denied(deploy_service(api, "dora", other), "400.0 MiB")
        await api.store.update(lambda tx: tx.remove(Task, old.id))
        await deploy_service(api, "dora", other)

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_updates_cannot_accumulate_stopping_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        for uid in (1, 2):
            await deploy_service(api, "dora", with_tmpfs("one_web", f"size=200m,uid={uid}"))
            await add_task(api, "one_web", desired=DesiredState.SHUTDOWN)
        third = deploy_service(api, "dora", with_tmpfs("one_web", "size=200m"))
        await expect_denied(third, "400.0 MiB", "wait until they have exited")

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_previews_do_not_take_the_quota_of_production(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        async def deploy_preview(name: str) -> None:
            fields: dict[str, Any] = {**PREVIEW, "preview": PreviewSpec(stack="shop", name=name)}
            await deploy_service(api, "dora", with_tmpfs(f"shop-{name}_web", "size=128m"), **fields)

        await set_quota(api)
        for name in ("pr1", "pr2"):
            await deploy_preview(name)
        await expect_denied(deploy_preview("pr3"), "the previews of deployer dora", "384.0 MiB")
        await deploy_service(api, "dora", with_tmpfs("shop_web", "size=256m"))

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_quota_bounds_the_scaling_of_an_admins_service(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api, checks=20)
        check = HealthCheck(test=("CMD", "true"), interval_ns=SECOND_NS // 5)
        await deploy_service(api, "admin", spec("one_web", health=check))
        await deploy_service(api, "dora", spec("one_web", health=check), 4)
        assert all(row.principal.is_admin for row in api.store.tables.all(Revision))
        await expect_denied(
            deploy_service(api, "dora", spec("one_web", health=check), 5), "25 checks"
        )

    with_api(monkeypatch, body)


def test_autoscaler_stops_at_the_quota(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        policy = AutoscaleSpec(min_replicas=1, max_replicas=10, cpu_percent=50)
        service = with_value(with_tmpfs("one_web", "size=80m"), "task.limits.cpu_nano", 10**9)
        await deploy_service(api, "dora", replace(service, autoscale=policy))
        (evaluated,) = api.store.tables.all(Service)
        await api.store.update(lambda tx: tx.update(replace(evaluated, update=None, stack_id=None)))
        await api.store.update(lambda tx: write_decision(tx, evaluated, Decision(10, "busy")))
        (scaled,) = api.store.tables.all(Service)
        assert scaled.autoscale is not None
        assert scaled.spec.replicas == 3
        assert "320.0 MiB of node memory" in scaled.autoscale.limit

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_logs_are_limited_across_tasks(monkeypatch: pytest.MonkeyPatch) -> None:
    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        log = LogPolicy(max_bytes=1 << 30, max_files=10)
        await deploy_service(api, "dora", spec("one_web", log=log), replicas=20)
        await expect_denied(deploy_service(api, "dora", spec("two_web")), "--disk N")
        await deploy_service(api, "eve", spec("two_web"), replicas=5_000)

    with_api(monkeypatch, body)


@pytest.mark.slow
def test_checks_are_limited_per_task_and_in_total(monkeypatch: pytest.MonkeyPatch) -> None:
    def checking(name: str, interval_ms: int) -> ServiceSpec:
        check = HealthCheck(test=("CMD", "true"), interval_ns=interval_ms * 10**6)
        return spec(name, health=check, ready=check)

    async def body(api: QuotaApi) -> None:
        await set_quota(api)
        await expect_denied(
            deploy_service(api, "dora", checking("one_web", 1)), "health.interval_ns", "1000 checks"
        )
        await deploy_service(api, "dora", checking("one_web", 100), replicas=25)
        await expect_denied(
            deploy_service(api, "dora", checking("two_web", 2_000)), "501 checks", "--checks N"
        )
        await deploy_service(api, "admin", checking("two_web", 1))

    with_api(monkeypatch, body)


def test_pushed_images_are_limited_by_their_distinct_layers() -> None:
    tx, user = Transaction(Tables(), 0), User(id="dora", role=UserRole.DEPLOYER)
    user = replace(user, quota=Quota(disk_bytes=2 * MIB))

    def push(*layers: str) -> None:
        blobs = tuple(Blob(digest=f"sha256:{layer * 64}", size_bytes=MIB) for layer in layers)
        store_image(tx, user, Image(id="", name="one/web", digest=blobs[0].digest, blobs=blobs), ())

    push("a")
    push("b", "a")
    with pytest.raises(CallError, match=r"3\.0 MiB of images.*--disk N"):
        push("c")


def test_retained_copies_are_limited_across_a_users_stacks() -> None:
    tx = Transaction(Tables(), 0)
    copy = RetainedCopy(node_id=NodeId("n1"), engine="", retained_at_ns=0, id="c", size_bytes=MIB)
    for stack in ("shop-a", "shop-b", "bank"):
        tx.create(Volume(id=VolumeId(stack), name=stack, stack=stack, ledger=build_ledger(copy)))
    user = User(id="dora", role=UserRole.DEPLOYER, stacks=("shop*",))
    check_retained_quota(tx, replace(user, quota=Quota(disk_bytes=2 * MIB)))
    with pytest.raises(CallError, match=r"2\.0 MiB of retained copies"):
        check_retained_quota(tx, replace(user, quota=Quota(disk_bytes=MIB)))


def test_one_deployer_gets_one_of_a_nodes_downloads() -> None:
    tx = Transaction(Tables(), 0)
    part = RestorePart(volume="data", volume_id=VolumeId("v1"), backup_id="b1")
    restore = Restore(target=RestoreTarget.NEW, parts=(part,), node_id=NodeId("n1"))
    row = Operation(
        id="", kind=OperationKind.RESTORE, phase=OperationPhase.STAGING, restore=restore
    )
    authors = {"1": "deployer dora", "2": "deployer dora", "3": "deployer eve", "4": "admin root"}
    for id_, author in authors.items():
        tx.create(replace(row, id=id_, author=author))
    assert [id_ for id_ in authors if find_job(Step(tx, id_, str))] == ["1", "3"]


def test_bundle_cannot_expand_beyond_its_declared_size() -> None:
    bundle, start = bundles.pack([FILE]), bundles.DIGEST_BYTES
    declared = bundles.read_expanded_bytes(bundle)
    assert bundles.unpack(bundle) == [FILE]
    for size in (0, declared - 1):
        with pytest.raises(Rejected, match="corrupt"):
            bundles.unpack(bundle[:start] + size.to_bytes(4) + bundle[start + 4 :])
    # The manager reads only the first part.
    assert bundles.read_expanded_bytes(bundle[: start + 1]) >= declared
