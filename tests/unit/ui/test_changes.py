"""Changes by the page: what they say before, the command that does the same, and what they do."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from skep import client
from skep.client import Cluster
from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.rows.nodes import Availability
from skep.domain.rows.people import Rights, UserRole
from skep.domain.spec.service import RunSpec, ServiceMode, ServiceSpec, TaskSpec
from skep.manager.identity.permissions import PERMISSIONS
from skep.ui import reads
from skep.ui.calls import Wrong
from skep.ui.changes import PLANNERS, change
from skep.ui.users import LEAST_ROLES, OF_SERVICES
from tests.unit.client import fake
from tests.unit.client.fakepeople import FakePeople

RUN = RunSpec(command=("x",), image="shop:1", env=pairs({"LEVEL": "info", "OLD": "1"}))
SPEC = ServiceSpec(name="web", replicas=2, task=TaskSpec(run=RUN))


def run(script: Callable[[Cluster], Awaitable[None]]) -> None:
    """Run a script with a service."""

    async def go() -> None:
        cluster = client.connect(fake.ADDRESSES, env=fake.env())
        await cluster.services.create(SPEC)
        await script(cluster)

    asyncio.run(go())


async def both(cluster: Cluster, name: str, /, **given: object) -> dict[str, Any]:
    """Plan a change and make it; returns the plan."""
    plan = await change(cluster, name, given)
    assert isinstance(plan, dict)
    await change(cluster, name, {**given, "is_confirmed": True})
    return plan


def test_image_and_environment() -> None:
    async def script(cluster: Cluster) -> None:
        env = "LEVEL=debug\nNEW=a=b\n"
        plan = await both(cluster, "edit", ref="web", image="shop:2", env=env)
        words = "--image shop:2", "--env-add LEVEL=debug", "--env-add NEW=a=b", "--env-rm OLD"
        assert all(each in plan["command"] for each in words)
        assert any("shop:2" in each for each in plan["effects"])
        spec = (await cluster.services.get("web")).service.spec
        assert spec.task.run.image == "shop:2"
        assert dict(spec.task.run.env) == {"LEVEL": "debug", "NEW": "a=b"}
        with pytest.raises(Wrong, match="already"):
            await change(cluster, "edit", {"ref": "web", "image": "shop:2", "env": env})
        with pytest.raises(Wrong, match="KEY=VALUE"):
            await change(cluster, "edit", {"ref": "web", "image": "shop:2", "env": "nothing"})

    run(script)


def test_a_new_release_has_its_steps() -> None:
    async def script(cluster: Cluster) -> None:
        file = "name: bank\nservices: {web: {command: sleep 9, pre_start: [{command: migrate}]}}"
        await both(cluster, "deploy", file=file)
        plan = await both(cluster, "edit", ref="bank_web", image="", env="RELEASE=2")
        assert "pre_start run first" in plan["effects"][-2]
        specs = {each.name: each for each in (await cluster.stacks.get("bank")).spec.services}
        assert dict(specs["bank_web-pre-start-1"].task.run.env)["RELEASE"] == "2"

    run(script)


def test_a_node_is_drained_and_labelled() -> None:
    async def script(cluster: Cluster) -> None:
        plan = await both(cluster, "availability", ref="w1", availability="drain")
        assert plan["effects"] == ("1 task of w1 will be replaced on other nodes",)
        assert plan["command"] == "skep node update w1 --availability drain"
        await both(cluster, "label", ref="w1", key="disk", value="ssd")
        node = await cluster.nodes.get("w1")
        assert (node.availability, dict(node.labels)) == (Availability.DRAIN, {"disk": "ssd"})
        plan = await both(cluster, "label", ref="w1", key="disk", value="")
        assert plan["command"] == "skep node update w1 --label-rm disk"
        assert not (await cluster.nodes.get("w1")).labels

    run(script)


def test_a_drain_counts_what_moves_apart_from_global_services() -> None:
    control = fake.FakeControl()

    async def script() -> None:
        cluster = client.connect(fake.ADDRESSES, env=fake.env(control))
        await cluster.services.create(SPEC)
        service = await cluster.services.create(replace(SPEC, name="agent", replicas=1))
        task = next(each for each in control.tasks.values() if each.service_id == service.id)
        control.tasks[task.id] = replace(task, pinned_node_id=task.node_id)
        plan = await change(cluster, "availability", {"ref": "w1", "availability": "drain"})
        assert isinstance(plan, dict)
        moved, bound = plan["effects"]
        assert moved == "1 task of w1 will be replaced on other nodes"
        assert bound == "global services won't run there until then: agent"

    asyncio.run(script())


def test_a_service_is_restarted_and_removed_as_a_whole() -> None:
    async def script(cluster: Cluster) -> None:
        plan = await both(cluster, "restart-service", ref="web", at=" --context lab")
        assert plan["command"] == "skep service restart web --context lab"
        assert (await cluster.services.get("web")).service.spec.task.force_update == 1
        plan = await both(cluster, "remove", ref="web")
        assert (plan["command"], plan["is_dangerous"]) == ("skep service rm web", True)
        assert not await cluster.services.list()

    run(script)


@pytest.mark.parametrize("is_secret", [False, True])
def test_configs_and_secrets_are_created_and_removed(*, is_secret: bool) -> None:
    async def script(cluster: Cluster) -> None:
        kind = "secret" if is_secret else "config"
        given = {"is_secret": is_secret}
        plan = await both(cluster, "create-file", name="key", data="open sesame", **given)
        assert plan["command"] == f"skep {kind} create key -"
        assert "sesame" not in str(plan)
        of = cluster.secrets if is_secret else cluster.configs
        assert len(await of.list()) == 1
        plan = await both(cluster, "remove-file", ref="key", **given)
        assert plan["command"] == f"skep {kind} rm key"
        assert not await of.list()

    run(script)


def test_a_stack_is_removed_with_all_that_it_has() -> None:
    async def script(cluster: Cluster) -> None:
        file = "name: bank\nservices: {web: {command: sleep 9}}"
        await both(cluster, "deploy", file=file)
        plan = await both(cluster, "remove-stack", ref="bank")
        assert plan["effects"][1] == "all tasks of bank_web stop"
        assert [view.service.name for view in await cluster.services.list()] == ["web"]

    run(script)


def test_a_drain_names_running_jobs_and_can_stop_them() -> None:
    async def script() -> None:
        world = fake.env()
        control = world.transport.control
        control.jobs.exit_code = None
        cluster = client.connect(fake.ADDRESSES, env=world)
        await cluster.services.create(replace(SPEC, name="sums", mode=ServiceMode.REPLICATED_JOB))
        plan = await both(cluster, "availability", ref="w1", availability="drain")
        assert plan["effects"][1] == "running jobs may take up to 60 min to end: sums.0"
        assert control.nodes["w1-id"].jobs_end_ns == 3600 * SECOND_NS
        now = {"availability": "drain", "job_deadline": 0}
        plan = await both(cluster, "availability", ref="w1", **now)
        assert plan["effects"][1] == "running jobs stop now, and begin again: sums.0"
        assert plan["command"] == "skep node update w1 --availability drain --job-deadline 0"
        assert control.nodes["w1-id"].jobs_end_ns == 0

    asyncio.run(script())


def test_going_back_names_the_revision() -> None:
    async def script(cluster: Cluster) -> None:
        await both(cluster, "edit", ref="web", image="shop:2", env="")
        plan = await both(cluster, "rollback", ref="web", revision=1)
        assert "revision 1 (shop:1)" in plan["effects"][0]
        assert plan["command"] == "skep service rollback web --to 1"
        assert (await cluster.services.get("web")).service.spec.task.run.image == "shop:1"

    run(script)


def test_only_what_is_paused_can_be_resumed() -> None:
    async def script(cluster: Cluster) -> None:
        with pytest.raises(Wrong, match="isn't paused"):
            await change(cluster, "resume", {"ref": "web"})

    run(script)


def test_each_change_has_the_least_role_that_may_make_its_call() -> None:
    calls = {
        "deploy": "Control/DeployStack",
        "rollback-stack": "Control/DeployStack",
        "remove-stack": "Control/RemoveStack",
        "create-file": "Control/CreateSecret",
        "remove-file": "Control/RemoveSecret",
        "availability": "Control/UpdateNode",
        "label": "Control/UpdateNode",
        "role": "Identity/SetNodeRole",
    }
    of_services = {*OF_SERVICES, "edit", "rollback"}
    assert PLANNERS.keys() - of_services == LEAST_ROLES.keys() == calls.keys()
    for name, call in calls.items():
        allowed = PERMISSIONS[f"skep.v1.{call}"]
        least = next(role for role in UserRole if role.certified in allowed)
        assert LEAST_ROLES[name] is least, name


def test_the_page_shows_what_managers_allow() -> None:
    async def script(cluster: Cluster, people: FakePeople) -> None:
        await both(cluster, "edit", ref="web", image="shop:2", env="")
        story = await reads.service(cluster, {"ref": "web"})
        every = "output scale resume pause start restart restart-service remove edit rollback"
        assert story.may == tuple(every.split())
        assert [each.can_return for each in story.revisions] == [False, True]
        assert all(task.has_terminal for task in story.tasks if task.look == "running")
        people.rights = Rights(can_read_output=True, revisions=(1,))
        story = await reads.service(cluster, {"ref": "web"})
        assert story.may == tuple(every.replace(" edit", "").split())
        assert not any(task.has_terminal for task in story.tasks)
        people.rights = Rights(refusal="anna is limited to the stacks shop*")
        assert (await reads.service(cluster, {"ref": "web"})).may == ()
        file = "name: bank\nservices: {web: {command: sleep 9}}"
        with pytest.raises(Wrong, match="anna is limited"):
            await change(cluster, "deploy", {"file": file})

    control = fake.FakeControl()
    cluster = client.connect(fake.ADDRESSES, env=fake.env(control))

    async def go() -> None:
        await cluster.services.create(SPEC)
        await script(cluster, control.people)

    asyncio.run(go())
