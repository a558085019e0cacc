"""Tests for web UI actions: their plans, equivalent commands and results."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from skep import client
from skep.client import Cluster, PermissionDenied
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.users import Permissions, UserRole
from skep.domain.spec.canary import CanaryPolicy, UpdateStrategy
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.manager.orchestration.identity.permissions import PERMISSIONS
from skep.ui.calls import BadRequest
from skep.ui.changes import CHANGES, plan_or_apply
from tests.support.inprocess import ADDRESSES, InProcessCluster, Run
from tests.support.ui import list_offers, plan_and_apply, read_page

RUN = RunSpec(command=("x",), image="shop:1", env=pairs({"LEVEL": "info", "OLD": "1"}))
SPEC = ServiceSpec(name="web", replicas=2, task=TaskSpec(run=RUN))


def run(cluster: InProcessCluster, script: Callable[[Cluster], Awaitable[None]]) -> None:
    """Create a service, and then run a script against the cluster."""

    async def go() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        await script(sdk)

    asyncio.run(go())


@pytest.mark.slow
def test_edit_changes_image_and_environment(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        env = "LEVEL=debug\nNEW=a=b\n"
        plan = await plan_and_apply(sdk, "edit", ref="web", image="shop:2", env=env)
        options = "--image shop:2", "--env-add LEVEL=debug", "--env-add NEW=a=b", "--env-rm OLD"
        assert all(text in plan["command"] for text in options)
        assert any("shop:2" in text for text in plan["effects"])
        spec = (await sdk.services.get("web")).service.spec
        assert spec.task.run.image == "shop:2"
        assert dict(spec.task.run.env) == {"LEVEL": "debug", "NEW": "a=b"}
        with pytest.raises(BadRequest, match="no changes to apply"):
            await plan_or_apply(sdk, "edit", {"ref": "web", "image": "shop:2", "env": env})
        with pytest.raises(BadRequest, match="KEY=VALUE"):
            await plan_or_apply(sdk, "edit", {"ref": "web", "image": "shop:2", "env": "nothing"})

    run(cluster, script)


def test_edit_runs_pre_start_steps(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        file = "name: bank\nservices: {web: {command: sleep 9, pre_start: [{command: migrate}]}}"
        await plan_and_apply(sdk, "deploy", file=file)
        await sdk.stacks.wait("bank", timeout_s=60)
        plan = await plan_and_apply(sdk, "edit", ref="bank_web", image="", env="RELEASE=2")
        assert "pre_start steps will run first" in plan["effects"][-2]
        specs = {spec.name: spec for spec in (await sdk.stacks.get("bank")).spec.services}
        assert dict(specs["bank_web-pre-start-1"].task.run.env)["RELEASE"] == "2"

    run(cluster, script)


def test_drain_and_label_node(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        plan = await plan_and_apply(sdk, "availability", ref="w1", availability="drain")
        assert plan["effects"] == ("1 task on w1 will be rescheduled to other nodes",)
        assert plan["command"] == "skep node update w1 --availability drain"
        await plan_and_apply(sdk, "label", ref="w1", key="disk", value="ssd")
        node = await sdk.nodes.get("w1")
        assert (node.availability, dict(node.labels)) == (Availability.DRAIN, {"disk": "ssd"})
        plan = await plan_and_apply(sdk, "label", ref="w1", key="disk", value="")
        assert plan["command"] == "skep node update w1 --label-rm disk"
        assert not (await sdk.nodes.get("w1")).labels

    run(cluster, script)


def test_drain_plan_lists_global_services_separately(cluster: InProcessCluster) -> None:
    async def script() -> None:
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(SPEC)
        agent = replace(SPEC, name="agent", replicas=1, mode=ServiceMode.GLOBAL)
        await sdk.services.create(agent)
        plan = await plan_or_apply(sdk, "availability", {"ref": "w1", "availability": "drain"})
        assert isinstance(plan["effects"], tuple)
        moved, bound = plan["effects"]
        assert moved == "1 task on w1 will be rescheduled to other nodes"
        assert bound == "global services will not run on the node while it is drained: agent"

    asyncio.run(script())


def test_restart_and_remove_service(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        plan = await plan_and_apply(sdk, "restart-service", ref="web", at=" --context lab")
        assert plan["command"] == "skep restart service/web --context lab"
        assert (await sdk.services.get("web")).service.spec.task.force_update == 1
        plan = await plan_and_apply(sdk, "remove", ref="web")
        assert (plan["command"], plan["is_dangerous"]) == ("skep service rm web", True)
        assert not await sdk.services.list()

    run(cluster, script)


@pytest.mark.parametrize("is_secret", [False, True])
def test_configs_and_secrets_are_created_and_removed(
    cluster: InProcessCluster, *, is_secret: bool
) -> None:
    async def script(sdk: Cluster) -> None:
        kind = "secret" if is_secret else "config"
        params = {"is_secret": is_secret}
        plan = await plan_and_apply(sdk, "create-file", name="key", data="open sesame", **params)
        assert plan["command"] == f"skep {kind} create key -"
        assert "sesame" not in str(plan)
        resources = sdk.secrets if is_secret else sdk.configs
        assert len(await resources.list()) == 1
        plan = await plan_and_apply(sdk, "remove-file", ref="key", **params)
        assert plan["command"] == f"skep {kind} rm key"
        assert not await resources.list()

    run(cluster, script)


def test_remove_stack_removes_its_services(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        file = "name: bank\nservices: {web: {command: sleep 9}}"
        await plan_and_apply(sdk, "deploy", file=file)
        plan = await plan_and_apply(sdk, "remove-stack", ref="bank")
        assert plan["effects"][1] == "tasks will be stopped for bank_web"
        assert [view.service.name for view in await sdk.services.list()] == ["web"]

    run(cluster, script)


def test_drain_plan_lists_running_jobs_and_can_stop_them(cluster: InProcessCluster) -> None:
    def left_s() -> float:
        return ((cluster.node("w1").jobs_end_at_ns or 0) - cluster.wall_ns()) / SECOND_NS

    async def script() -> None:
        cluster.agents.script("sums", Run())
        sdk = client.connect(ADDRESSES, env=cluster.env)
        await sdk.services.create(replace(SPEC, name="sums", mode=ServiceMode.REPLICATED_JOB))
        plan = await plan_and_apply(sdk, "availability", ref="w1", availability="drain")
        assert plan["effects"][1] == "running jobs have up to 60 min to finish: sums.0"
        assert left_s() == pytest.approx(3600, abs=1)
        now = {"availability": "drain", "job_deadline": 0}
        plan = await plan_and_apply(sdk, "availability", ref="w1", **now)
        assert plan["effects"][1] == "running jobs will be stopped now and restarted: sums.0"
        assert plan["command"] == "skep node update w1 --availability drain --job-deadline 0"
        assert left_s() == pytest.approx(0, abs=1)

    asyncio.run(script())


def test_new_storage_is_applied_only_after_its_warning(cluster: InProcessCluster) -> None:
    file = "name: a\nservices: {db: {image: db, volumes: ['X:/data']}}\nvolumes: {X: {}}"

    async def script(sdk: Cluster) -> None:
        for volume in ("old", "new"):
            plan = await plan_and_apply(sdk, "deploy", file=file.replace("X", volume))
            assert plan["is_dangerous"] is ("without its data" in str(plan)) is (volume == "new")
            await sdk.stacks.wait("a", timeout_s=60)
        params = {"ref": "a_db", "is_confirmed": True}
        warned = await plan_or_apply(sdk, "rollback", params)
        assert "stays in volume a_new" in str(warned["effects"])
        await plan_or_apply(sdk, "rollback", {**params, "digest": warned["digest"]})
        assert (await sdk.services.get("a_db")).service.spec.task.run.mounts[0].source == "a_old"

    run(cluster, script)


def test_rollback_plan_names_target_revision(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_and_apply(sdk, "edit", ref="web", image="shop:2", env="")
        plan = await plan_and_apply(sdk, "rollback", ref="web", revision=1)
        assert "revision 1 (shop:1)" in plan["effects"][0]
        assert plan["command"] == "skep service rollback web --to 1"
        assert (await sdk.services.get("web")).service.spec.task.run.image == "shop:1"

    run(cluster, script)


@pytest.mark.parametrize(("action", "image"), [("promote", "shop:2"), ("abort", "shop:1")])
def test_release_is_decided_from_its_finding(
    cluster: InProcessCluster, action: str, image: str
) -> None:
    async def script(sdk: Cluster) -> None:
        policy = CanaryPolicy(strategy=UpdateStrategy.BLUE_GREEN, keep_old_ns=0)
        await sdk.services.update("web", replace(SPEC, canary=policy))
        await plan_and_apply(sdk, "edit", ref="web", image="shop:2", env="")
        await sdk.wait_converged(["web"], timeout_s=60)
        (finding,) = (await sdk.services.why("web")).findings
        assert action in {suggested.name for suggested in finding.actions}
        await plan_and_apply(sdk, action, ref="web")
        (view,) = await sdk.wait_converged(["web"], timeout_s=60)
        assert (view.is_converged, view.service.spec.task.run.image) == (True, image)

    run(cluster, script)


def test_resume_requires_paused_update(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        with pytest.raises(BadRequest, match="is not paused"):
            await plan_or_apply(sdk, "resume", {"ref": "web"})

    run(cluster, script)


def test_minimum_roles_match_api_permissions() -> None:
    for change in CHANGES.values():
        allowed = PERMISSIONS[f"skep.v1.{change.call}"]
        minimum = next(role for role in UserRole if role.certificate_role in allowed)
        assert change.role is minimum, change.name


def test_available_actions_follow_manager_permissions(cluster: InProcessCluster) -> None:
    async def script(sdk: Cluster) -> None:
        await plan_and_apply(sdk, "edit", ref="web", image="shop:2", env="")

        async def list_changes(role: UserRole = UserRole.DEPLOYER) -> set[str]:
            page = await read_page(sdk, "service", role, ref="web")
            return {offer["change"] for offer in list_offers(page)}

        unrestricted = {"scale", "restart", "restart-service", "remove"}
        assert await list_changes() == {*unrestricted, "edit", "rollback"}
        assert await list_changes(UserRole.VIEWER) == set()
        cluster.transport.respond("GetPermissions", Permissions(can_read_logs=True, revisions=(1,)))
        assert await list_changes() == {*unrestricted, "rollback"}
        page = await read_page(sdk, "service", UserRole.DEPLOYER, ref="web")
        assert not any(task.get("has_terminal") for task in page["tasks"])
        cluster.transport.respond(
            "GetPermissions", Permissions(denial_reason="anna is limited to the stacks shop*")
        )
        assert await list_changes() == set()
        file = "name: bank\nservices: {web: {command: sleep 9}}"
        with pytest.raises(PermissionDenied, match="anna is limited"):
            await plan_or_apply(sdk, "deploy", {"file": file})

    run(cluster, script)
