"""Each default event produces one notification, and its recovery produces another."""

from __future__ import annotations

import pytest

from skep.domain import ingress
from skep.domain.base import SECOND_NS, ClusterId, SecretId, replace
from skep.domain.host_networks import EGRESS_CONFLICTS_ATTRIBUTE, INGRESS_CONFLICTS_ATTRIBUTE
from skep.domain.rows.objects import Secret
from skep.domain.rows.states import TaskState
from skep.domain.rows.users import User, UserRole
from skep.domain.spec.storage import SecretSpec
from skep.domain.tasktext import quote
from skep.identity.certificates import new_root
from skep.manager.controllers.notifications import actor
from skep.manager.controllers.notifications.core import workloads
from skep.manager.workloads.resources.core import holds
from tests.support.inbox import Inbox
from tests.support.inprocess.agents import Behavior, Exit, Hold, Reject
from tests.support.inprocess.shell import Shell
from tests.unit.manager.controllers.notifications.expectations import expect

pytestmark = pytest.mark.slow


DAY_S = 86_400
CRASH = Exit(3, after_s=1, error="task: non-zero exit (3): canary", output=["canary"])
STACK = """
services:
  db:
    command: [db, --password, canary]
    deploy: {placement: {constraints: [node.hostname==w1]}}
  web:
    command: [%s]
    environment: {TOKEN: canary}
    depends_on: [db]
    deploy: {placement: {constraints: [node.hostname==w2]}}
"""


def deploy(shell: Shell, version: str = "v1") -> int:
    return shell.skep(f"stack deploy -c {shell.file(STACK % version)} shop")


def test_lost_node_covers_its_services_and_their_dependents(shell: Shell, inbox: Inbox) -> None:
    deploy(shell)
    shell.cluster.kill_node("w1", wait=False)
    shell.cluster.agents.script("shop_web", CRASH)
    text = expect(shell, inbox, 30, "Node w1 is down")
    assert "Services down: shop_db" in text
    assert "shop_db.1: pending" in text
    expect(shell, inbox, 330)
    assert shell.skep("node rm w1") == 0
    expect(shell, inbox, 20, "No longer applies: Node w1 is down")
    expect(shell, inbox, 120, "Service shop_db is down (and 1 more)")


def test_lost_node_does_not_hide_a_later_failure(shell: Shell, inbox: Inbox) -> None:
    shell.skep("service create --name web -- serve")
    node = str(shell.cluster.task("web.1").node_id).removesuffix("-id")
    shell.cluster.kill_node(node)
    assert "Running on other nodes: web" in expect(shell, inbox, 30, f"Node {node} is down")
    shell.cluster.agents.script("web", CRASH)
    expect(shell, inbox, 120, "Service web is crash-looping")


@pytest.mark.parametrize(
    ("behavior", "state", "seconds", "reason"),
    [
        (CRASH, "crash-looping", 60, "non-zero exit (3)"),
        (Exit(137, 1, "unhealthy: canary"), "crash-looping", 60, "health check failed"),
        (Reject('executable "canary" not found on this node'), "down", 60, "executable not found"),
        (Hold(TaskState.STARTING, "health check failing: canary"), "down", 310, "starting"),
    ],
)
def test_failing_service(
    shell: Shell, inbox: Inbox, behavior: Behavior, state: str, seconds: int, reason: str
) -> None:
    shell.cluster.agents.script("web", behavior)
    shell.skep("service create -d --name web --env TOKEN=canary -- canary")
    assert reason in expect(shell, inbox, seconds, f"Service web is {state}")
    shell.skep("why service/web")
    assert "canary" in shell.out
    shell.cluster.agents.reset()
    expect(shell, inbox, 60, "Service web has recovered")


def test_unready_service(shell: Shell, inbox: Inbox) -> None:
    shell.skep("service create --name web -- serve")
    task = shell.cluster.task("web.1")
    output = quote("canary", "readiness check failed")
    status = replace(task.status, is_ready=False, message=output, check_error=quote("canary"))
    shell.cluster.put(task, status=status)
    assert "readiness check failed" in expect(shell, inbox, 40, "Service web is down")


def test_deliberate_stops_are_not_outages(shell: Shell, inbox: Inbox) -> None:
    deploy(shell)
    cluster = shell.cluster
    cluster.agents.script("once", Exit(0, after_s=1))
    for line in (
        "stop -p shop",
        "service create --name held -- serve",
        "service create --name none --replicas 0 -- serve",
        "service create -d --name once --restart-condition on-failure -- setup",
    ):
        assert shell.skep(line) == 0, shell.err
    held = cluster.service("held")
    cluster.write(lambda tx: holds.hold_services(tx, [held.id], "op", "restoring"))
    expect(shell, inbox, 320)
    cluster.write(lambda tx: holds.release(tx, "op"))
    expect(shell, inbox, 20)


def test_stuck_operation(shell: Shell, inbox: Inbox, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(workloads, "HOLD_LIMIT_S", 10.0)
    shell.skep("service create --name db -- serve")
    held = shell.cluster.service("db")
    shell.cluster.write(lambda tx: holds.hold_services(tx, [held.id], "op", "restoring"))
    expect(shell, inbox, 150, "Service db is still stopped: restoring")
    shell.cluster.write(lambda tx: holds.release(tx, "op"))
    expect(shell, inbox, 30, "Service db has recovered")


def test_failed_release_between_two_passes(
    shell: Shell, inbox: Inbox, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(shell)
    for name in ("PERIOD_S", "MAX_PERIOD_S"):
        monkeypatch.setattr(actor, name, 120.0)
    expect(shell, inbox, 5)
    shell.cluster.agents.script(None, Exit(3, error=CRASH.error), command="v2")
    assert deploy(shell, "v2") != 0
    assert deploy(shell, "v3") == 0
    expect(shell, inbox, 120, "Release of stack shop failed and was rolled back")


def test_each_failed_release_is_one_message(shell: Shell, inbox: Inbox) -> None:
    deploy(shell)
    for version in ("v2", "v3"):
        shell.cluster.agents.script(None, Exit(3, error=CRASH.error), command=version)
        assert deploy(shell, version) != 0
        text = expect(shell, inbox, 40, "Release of stack shop failed and was rolled back")
        assert "shop_web failed" in text
        assert "non-zero exit (3)" in text
    assert deploy(shell, "v4") == 0
    expect(shell, inbox, 30, "Stack shop was deployed successfully (revision 6)")


def test_failed_service_update(shell: Shell, inbox: Inbox) -> None:
    deploy(shell)
    shell.cluster.agents.script(None, Exit(3, error=CRASH.error), command="v2")
    assert shell.skep("service update --update-failure-action rollback shop_web -- v2") != 0
    expect(shell, inbox, 30, "Update of service shop_web failed and was rolled back")
    assert shell.skep("service update shop_web -- v3") == 0
    expect(shell, inbox, 30, "Service shop_web was updated successfully")


def test_failed_scheduled_job(shell: Shell, inbox: Inbox) -> None:
    shell.cluster.agents.script("report", CRASH)
    create = "service create --name report --mode replicated-job --restart-condition none"
    assert shell.skep(create, "--schedule", "* * * * *", "--", "canary") == 0, shell.err
    assert "non-zero exit (3)" in expect(shell, inbox, 130, "Scheduled job report failed (run 1)")
    shell.cluster.agents.reset()
    expect(shell, inbox, 80, "Scheduled job report succeeded")


def test_disk(shell: Shell, inbox: Inbox) -> None:
    description = shell.cluster.node("w1").description
    for fields, title in (
        ({"disk_warning": "over 85% <!channel> @everyone"}, "A disk of node w1 is filling up"),
        ({"disk_problem": "full" * 2000}, "A disk of node w1 is full"),
        ({}, "Node w1 has enough disk space again"),
    ):
        shell.cluster.put(shell.cluster.node("w1"), description=replace(description, **fields))
        text = expect(shell, inbox, 35, title)
        assert len(text) < 2000
        assert "<!" not in text
        assert "@everyone" not in text


@pytest.mark.parametrize(
    ("name", "remedy"),
    [
        (INGRESS_CONFLICTS_ATTRIBUTE, "--ingress-subnet auto"),
        (EGRESS_CONFLICTS_ATTRIBUTE, "netproxy.json"),
    ],
)
def test_conflicting_network(shell: Shell, inbox: Inbox, name: str, remedy: str) -> None:
    description = shell.cluster.node("w1").description
    reported = replace(description, attributes=((name, "canary 10.255.0.0/24"),))
    shell.cluster.put(shell.cluster.node("w1"), description=reported)
    assert remedy in expect(shell, inbox, 30, "A network of node w1 conflicts with Skep's")
    assert shell.skep("node ls") == 0
    assert "node w1 uses 10.255.0.0/24, which overlaps" in shell.err
    shell.cluster.put(shell.cluster.node("w1"), description=description)
    expect(shell, inbox, 30, "Node w1 has no conflicting networks anymore")


def test_ingress_certificate(shell: Shell, inbox: Inbox) -> None:
    cluster = shell.cluster
    router = "--label traefik.http.routers.web"
    route = f"{router}.rule=Host(`shop.example.com`) {router}.tls.certresolver=le"
    assert shell.skep(f"service create --name web --label traefik.enable=true {route} -- a") == 0
    for age_days, state in ((80, "expires soon"), (91, "has expired"), (0, "was renewed")):
        pair = new_root(
            ClusterId("c"), cluster.wall_ns() - age_days * DAY_S * SECOND_NS, 90 * DAY_S
        )
        labels = ((ingress.HOST, "*.example.com"),)
        spec = SecretSpec(name="tls", data=pair.key + pair.certificate, labels=labels)
        cluster.put(Secret(id=SecretId("tls"), name="tls", spec=spec))
        expect(shell, inbox, 20, f"The certificate for *.example.com {state}")


def test_short_lived_certificate_is_reported_near_its_end(shell: Shell, inbox: Inbox) -> None:
    expires_at_ns = shell.cluster.wall_ns() + 120 * SECOND_NS
    shell.cluster.put(User(id="anna", role=UserRole.VIEWER, expires_at_ns=expires_at_ns))
    expect(shell, inbox, 90)
    expect(shell, inbox, 29, "The certificate of user anna expires soon")
