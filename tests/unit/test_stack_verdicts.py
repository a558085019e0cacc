"""Every front end reports the manager's verdict on a stack, and it matches the stored revision."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

import msgspec
import pytest

from skep import client
from skep.cli.errors import Exit as ExitCode
from skep.client import connect
from skep.domain.messages.control import (
    StackStatus,
    StackVerdict,
    StackView,
    StackWarningCode,
)
from skep.explain.stacks import status_line, warning_lines
from skep.ui.changes import plan_or_apply
from skep.ui.follower import Follower
from tests.support.inprocess import InProcessCluster
from tests.support.inprocess.agents import Exit, Hold
from tests.support.inprocess.cluster import ADDRESSES
from tests.support.inprocess.shell import Shell

pytestmark = pytest.mark.slow


T = TypeVar("T")

TIMEOUT_S = 40
ONCE = "restart_policy: {condition: none}"
QUICK = "monitor: 1s, x-healthy-deadline: 5s"
ROLL_BACK = f"update_config: {{{QUICK}, failure_action: rollback}}"
PAUSE = f"update_config: {{{QUICK}, failure_action: pause}}"
NOWHERE = "placement: {constraints: [node.labels.zone == none]}"


def service(name: str, command: str, deploy: str = ROLL_BACK, more: str = "") -> str:
    return f"  {name}: {{command: {command}, deploy: {{{deploy}}}, {more}}}\n"


def depends_on(name: str, options: str) -> str:
    return f"depends_on: {{{name}: {{{options}}}}}"


WEB = service("web", "serve")
NEEDS_CACHE = service(
    "web", "serve", more=depends_on("cache", "condition: service_healthy, required: false")
)
NEEDS_JOB = service(
    "web", "serve", more=depends_on("job", "condition: service_completed_successfully")
)


@dataclass(frozen=True)
class Situation:
    """A deploy of `services` over `before`, and what every front end must report about it."""

    services: str
    status: StackStatus
    verdict: StackVerdict
    before: str = ""
    warning: StackWarningCode | None = None
    completes: bool = False
    """Whether the revision completes although the stack does not succeed."""


SITUATIONS = {
    "first deploy": Situation(WEB, StackStatus.CONVERGED, StackVerdict.SUCCEEDED),
    "update": Situation(
        service("web", "serve2"), StackStatus.CONVERGED, StackVerdict.SUCCEEDED, before=WEB
    ),
    "failed optional dependency": Situation(
        NEEDS_CACHE + service("cache", "crash", ONCE),
        StackStatus.DEGRADED,
        StackVerdict.SUCCEEDED,
        warning=StackWarningCode.OPTIONAL_FAILED,
    ),
    "optional dependency misses its health deadline": Situation(
        NEEDS_CACHE + service("cache", "hang"),
        StackStatus.DEGRADED,
        StackVerdict.SUCCEEDED,
        warning=StackWarningCode.OPTIONAL_FAILED,
    ),
    "optional dependency is rolled back": Situation(
        NEEDS_CACHE + service("cache", "crash"),
        StackStatus.DEGRADED,
        StackVerdict.SUCCEEDED,
        before=NEEDS_CACHE + service("cache", "serve"),
        warning=StackWarningCode.OPTIONAL_FAILED,
    ),
    "complete with unplaced tasks": Situation(
        service("web", "serve", "replicas: 9, placement: {max_replicas_per_node: 1}"),
        StackStatus.CONVERGING,
        StackVerdict.PENDING,
        completes=True,
    ),
    "no task can be placed": Situation(
        service("web", "serve", f"{ROLL_BACK}, {NOWHERE}"), StackStatus.PAUSED, StackVerdict.FAILED
    ),
    "first deploy fails": Situation(
        service("web", "crash", ONCE), StackStatus.PAUSED, StackVerdict.FAILED
    ),
    "rollback": Situation(
        service("web", "crash"), StackStatus.ROLLED_BACK, StackVerdict.ROLLED_BACK, before=WEB
    ),
    "health deadline": Situation(
        service("web", "hang"), StackStatus.ROLLED_BACK, StackVerdict.ROLLED_BACK, before=WEB
    ),
    "paused": Situation(
        service("web", "crash", PAUSE), StackStatus.PAUSED, StackVerdict.PAUSED, before=WEB
    ),
    "failed job": Situation(
        NEEDS_JOB + service("job", "crash", f"mode: replicated-job, {ONCE}"),
        StackStatus.CONVERGING,
        StackVerdict.FAILED,
        before=WEB,
    ),
    "timeout": Situation(
        service("web", "hang", ""), StackStatus.UPDATING, StackVerdict.PENDING, before=WEB
    ),
}
OUTCOMES: dict[StackVerdict, tuple[int, type[client.WaitError] | None]] = {
    StackVerdict.SUCCEEDED: (0, None),
    StackVerdict.PENDING: (ExitCode.TIMED_OUT, client.NotConverged),
    StackVerdict.ROLLED_BACK: (ExitCode.ROLLED_BACK, client.RolledBack),
    StackVerdict.PAUSED: (ExitCode.PAUSED, client.UpdatePaused),
    StackVerdict.FAILED: (ExitCode.ERROR, client.TasksFailed),
}


@pytest.fixture(autouse=True)
def script_commands(cluster: InProcessCluster) -> None:
    cluster.agents.script(None, Exit(1), command="crash")
    cluster.agents.script(None, Hold(), command="hang")


def stack_file(services: str) -> str:
    return f"name: shop\nservices:\n{services}"


def deploy(shell: Shell, services: str, options: str = f"--timeout {TIMEOUT_S}s") -> int:
    return shell.skep(f"stack deploy {options} -c", shell.file(stack_file(services)))


def with_client(cluster: InProcessCluster, script: Callable[[client.Cluster], Awaitable[T]]) -> T:
    async def run() -> T:
        async with connect(ADDRESSES, env=cluster.env) as api:
            return await script(api)

    return asyncio.run(run())


def read_view(cluster: InProcessCluster) -> StackView:
    return with_client(cluster, lambda api: api.stacks.status("shop"))


def read_web_ui(cluster: InProcessCluster) -> dict[str, Any]:
    """Return the stack's document as a browser receives it."""

    async def read(api: client.Cluster) -> dict[str, Any]:
        follower = Follower(api, cluster.env, "test")
        viewer = follower.join()
        try:
            while True:
                for document in msgspec.json.decode(await viewer.next()).get("put", ()):
                    if document.get("name") == "shop" and document.get("verdict"):
                        return dict(document)
        finally:
            await follower.close()

    return with_client(cluster, read)


@pytest.mark.parametrize("situation", SITUATIONS.values(), ids=SITUATIONS)
def test_front_ends_agree(shell: Shell, cluster: InProcessCluster, situation: Situation) -> None:
    exit_code, error = OUTCOMES[situation.verdict]
    if situation.before:
        assert deploy(shell, situation.before) == 0, shell.err
    revision = 2 if situation.before else 1

    assert deploy(shell, situation.services) == exit_code, shell.err
    deploy_output = shell.err
    is_complete = cluster.stack("shop").complete_revision == revision
    assert is_complete == (exit_code == 0 or situation.completes)
    assert (f"revision {revision} had already completed" in deploy_output) == situation.completes

    assert shell.skep("service wait -p shop --timeout 3s") == exit_code, shell.err
    wait_output = shell.err

    view = read_view(cluster)
    assert (view.status, view.verdict) == (situation.status, situation.verdict)
    codes = [warning.code for warning in view.warnings]
    assert codes == ([situation.warning] if situation.warning else [])
    for line in warning_lines(view):
        assert f"skep: warning: {line}" in deploy_output
        assert f"skep: warning: {line}" in wait_output

    (row,) = shell.rows("stack ls")
    assert (row["verdict"], row["warnings"]) == (view.verdict.value, warning_lines(view))
    assert row["is_healthy"] == (view.status is StackStatus.CONVERGED)

    document = read_web_ui(cluster)
    # In the web UI, "busy" would suggest that a completed rollback is still in progress.
    look = "warning" if view.status is StackStatus.ROLLED_BACK else status_line(view)[0]
    assert (document["verdict"], document["look"]) == (view.verdict.value, look)

    try:
        with_client(cluster, lambda api: api.stacks.wait("shop", timeout_s=3))
    except client.WaitError as raised:
        assert type(raised) is error  # noqa: PT017 - some situations raise nothing
    else:
        assert error is None


def test_timeout_reports_that_the_update_continues(shell: Shell) -> None:
    assert deploy(shell, service("web", "hang", ""), "--timeout 2s") == ExitCode.TIMED_OUT
    assert "the update to revision 1 continues in the background" in shell.err


def test_deploy_without_timeout_waits_for_the_managers_deadline(
    shell: Shell, cluster: InProcessCluster
) -> None:
    policy = "update_config: {x-healthy-deadline: 70s}"
    assert deploy(shell, service("web", "serve", f"{policy}, {NOWHERE}"), "") == ExitCode.ERROR
    assert read_view(cluster).verdict is StackVerdict.FAILED


@pytest.mark.parametrize(("command", "is_complete"), [("serve", True), ("hang", False)])
def test_replaced_revision_is_superseded_unless_it_completed(
    shell: Shell, cluster: InProcessCluster, command: str, is_complete: bool
) -> None:
    deploy(shell, service("web", command, ""), "--timeout 3s")
    assert deploy(shell, service("web", "hang again", ""), "--detach") == 0
    assert (cluster.stack("shop").complete_revision == 1) == is_complete

    def wait(api: client.Cluster) -> Awaitable[StackView]:
        return api.stacks.wait("shop", timeout_s=3, revision=1)

    if is_complete:
        assert with_client(cluster, wait).stack.revision == 2
    else:
        with pytest.raises(client.Superseded):
            with_client(cluster, wait)


def test_web_ui_shows_the_managers_plan(shell: Shell, cluster: InProcessCluster) -> None:
    web = service(
        "web", "serve", more=depends_on("db", "condition: service_started, restart: true")
    )
    assert deploy(shell, web + service("db", "store")) == 0, shell.err
    request = {"file": stack_file(web + service("db", "store2"))}
    plan: Any = with_client(cluster, lambda api: plan_or_apply(api, "deploy", request))
    changes = [(entry.name, entry.what) for entry in plan["details"]["services"]]
    assert changes == [("shop_db", "changed"), ("shop_web", "restarted")]
