"""The estimate of what the loss of each node would stop, in `skep cluster status`."""

from __future__ import annotations

import json
from functools import partial

import pytest

from skep.domain.base import SECOND_NS, replace
from skep.domain.messages.checklist import ClusterStatus
from skep.domain.messages.failover import (
    FailoverEstimate,
    OutageCause,
    OutageRecovery,
    PredictedOutage,
)
from skep.domain.rows.images import PORT_ATTRIBUTE, Image, ImageCopy, image_id
from skep.domain.rows.pool import (
    POOL_ID,
    REPORT_ATTRIBUTE,
    Brick,
    StoragePool,
    StorageReport,
    format_report,
)
from skep.domain.spec.imagename import BUILTIN_REGISTRY
from skep.manager.api.control.core import failover
from tests.support.inprocess import Exit, Run
from tests.support.inprocess.checklist import check, describe_node, set_attributes
from tests.support.inprocess.shell import Shell, succeed

DIGEST = "sha256:" + "a" * 64
ON_W1 = "placement: {constraints: [node.hostname == w1]}"


def deploy(shell: Shell, *services: str, on: str = "w1", more: str = "") -> None:
    """Deploy a stack while only one node accepts tasks, or all nodes if `on` is empty."""
    paused = [name for name in ("w1", "w2", "w3") if on and name != on]
    shell.cluster.agents.script(None, Run())
    shell.cluster.agents.script("shop_migrate", Exit())
    for name in paused:
        succeed(shell, f"node update {name} --availability pause")
    text = "services:\n" + "".join(f"  {line}\n" for line in services) + more
    succeed(shell, f"stack deploy shop -c {shell.file(text)}")
    for name in paused:
        succeed(shell, f"node update {name} --availability active")


def predict(shell: Shell, node: str) -> dict[str, str]:
    """Return "RECOVERY SECONDS CAUSE DETAIL" for each service that losing a node would stop."""
    estimate = json.loads(succeed(shell, "cluster status --format json"))["failover"]
    return {
        name.removeprefix("shop_"): (
            f"{row['recovery']} {row.get('downtime_ns', 0) // SECOND_NS} {row['cause']} "
            f"{row.get('detail', '')}"
        ).strip()
        for row in estimate.get("outages", ())
        if row["node"] == node
        for name in row["services"]
    }


def show(shell: Shell, **changes: object) -> str:
    edit = partial(replace, is_local=False, **changes)
    shell.cluster.transport.edit("GetClusterStatus", ClusterStatus, edit)
    return succeed(shell, "cluster status")


def test_table_names_services_downtime_and_remedies(shell: Shell) -> None:
    assert check(shell, "failover") == "passed: losing any one node stops no running service ()"
    deploy(
        shell,
        "db: {command: db, volumes: ['data:/data']}",
        "app: {command: app, depends_on: [db]}",
        "report: {command: app, depends_on: {db: {condition: service_started, required: false}}}",
        "once: {command: app, deploy: {restart_policy: {condition: none}}}",
        more="volumes: {data: }",
    )
    assert (
        "IF LOST   STOPS                    DOWNTIME           CAUSE\n"
        "w1        shop_db                  until it returns   local data\n"
        "w1        shop_app                 until it returns   dependency: shop_db\n"
        "w1        shop_once, shop_report   about 6 s          no other replica\n"
        "\n"
        "remedies:\n"
        "  local data: use a shared volume, or a database that replicates itself\n"
        "  dependency: fix the outage of the service that is named\n"
        f"  no other replica: {failover.REMEDIES[OutageCause.NO_OTHER_REPLICA]}\n"
        "no service stops if one of these is lost: m1, w2, w3\n"
        f"{failover.CAVEAT}"
    ) in show(shell)
    assert check(shell, "failover") == (
        "failed: losing w1 stops shop_db until it returns (local data) ()"
    )


def test_completed_job_stands_for_its_dependencies(shell: Shell) -> None:
    """The replacement of "app" waits for "db", so it does not start after the node timeout."""
    deploy(
        shell,
        "db: {command: db, volumes: ['data:/data']}",
        "migrate: {command: migrate, restart: 'no', depends_on: [db]}",
        "app: {command: app, depends_on: {migrate: {condition: service_completed_successfully}}}",
        more="volumes: {data: }",
    )
    assert predict(shell, "w1") == {
        "db": "manual 0 local-data",
        "app": "manual 0 dependency shop_db",
    }


def test_check_allows_for_a_short_outage(shell: Shell) -> None:
    deploy(shell, "app: {command: app}")
    assert check(shell, "failover").startswith("passed: after losing any node, recovery starts ")
    succeed(shell, "node update w1 --node-timeout 3m")
    assert check(shell, "failover") == (
        "failed: losing w1 stops shop_app for about 3 min (no other replica) ()"
    )


def test_fenced_tasks_need_a_quorum(shell: Shell) -> None:
    fenced = "x-on-disconnect: stop-after 15s, stop_grace_period: 2s"
    deploy(
        shell,
        "web: {command: app, deploy: {replicas: 3}}",
        f"all: {{command: app, {fenced}, deploy: {{replicas: 3}}}}",
        on="",
    )
    assert predict(shell, "w1") == {}
    assert predict(shell, "m1") == {"all": "manual 0 quorum"}
    succeed(shell, "service scale shop_all=1")
    [task] = (task for task in shell.cluster.tasks("shop_all") if task.is_wanted)
    assert predict(shell, str(task.node_id).removesuffix("-id")) == {"all": "automatic 22 fencing"}


def test_replacements_need_a_suitable_node_with_room(shell: Shell) -> None:
    shell.cluster.start()
    for name, cpus in (("w1", 8), ("w2", 3), ("w3", 1)):
        describe_node(shell, name, cpu_nano=cpus * 10**9)
    reserve = "{{command: app, deploy: {{resources: {{reservations: {{cpus: '{}'}}}}}}}}".format
    deploy(
        shell,
        f"huge: {reserve(4)}",
        f"large: {reserve(3)}",
        f"small: {reserve(1)}",
        "free: {command: app}",
        f"bound: {{command: app, deploy: {{{ON_W1}}}}}",
        f"agent: {{command: app, deploy: {{mode: global, {ON_W1}}}}}",
    )
    refused = "manual 0 placement no suitable node"
    assert predict(shell, "w1") == {
        "huge": f"{refused} (insufficient resources on 2 nodes)",
        # The small task may be placed first, on the only node with room for the large task.
        "large": "unknown 0 capacity",
        "small": "automatic 6 no-other-replica",
        "free": "automatic 6 no-other-replica",
        "bound": f"{refused} (scheduling constraints not satisfied on 2 nodes)",
        "agent": "manual 0 placement global tasks do not move",
    }


def test_image_needs_a_copy_on_another_node(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.start()
    for name in ("w1", "w2"):
        set_attributes(shell, name, {PORT_ATTRIBUTE: "5000"})
    w1, w2 = (ImageCopy(node_id=cluster.node(name).id, is_complete=True) for name in ("w1", "w2"))
    row = Image(id=image_id("shop/web", DIGEST), name="shop/web", digest=DIGEST, copies=(w1, w2))
    image = cluster.put(row)
    deploy(
        shell,
        f"web: {{image: '{BUILTIN_REGISTRY}/shop/web@{DIGEST}', x-engine: docker}}",
        "own: {image: own, pull_policy: never, x-engine: docker}",
    )
    assert predict(shell, "w1") == {
        "web": "automatic 6 no-other-replica",
        "own": "unknown 0 image other nodes may not have it",
    }
    assert check(shell, "failover").startswith("unknown: losing w1 may stop shop_own for ")
    cluster.put(image, copies=(w1, replace(w2, is_complete=False)))
    assert predict(shell, "w1")["web"] == "manual 0 image no other node has a copy"


def test_shared_storage_can_stop_tasks_on_other_nodes(shell: Shell) -> None:
    cluster, names = shell.cluster, ("w1", "w2", "w3")
    cluster.start()
    report = format_report(StorageReport(applied=1))
    for name in names:
        set_attributes(shell, name, {"storage.shared": "ready", REPORT_ATTRIBUTE: report})
    bricks = tuple(Brick(node_id=cluster.node(name).id, address="") for name in names)
    pool = cluster.put(StoragePool(id=POOL_ID, bricks=bricks, applied=1))
    deploy(
        shell, "db: {command: db, volumes: ['data:/d']}", more="volumes: {data: {driver: shared}}"
    )
    assert predict(shell, "w1") == {"db": "automatic 315 fencing"}
    assert predict(shell, "w2") == {"db": "automatic 5 storage-timeout"}
    behind = format_report(StorageReport(applied=1, behind=(0,)))
    set_attributes(shell, "w2", {REPORT_ATTRIBUTE: behind})
    assert predict(shell, "w2") == {"db": "unknown 0 shared-storage the copies may differ"}
    cluster.put(pool, bricks=bricks[1:2])
    assert predict(shell, "w2") == {"db": "manual 0 shared-storage it has the only copy"}
    assert predict(shell, "w3") == {}


def test_routes_need_a_router(shell: Shell) -> None:
    deploy(
        shell,
        "web: {command: app, x-http: {host: shop.example.org, port: 80}, deploy: {replicas: 3}}",
        "worker: {command: app, deploy: {replicas: 3}}",
        on="",
    )
    succeed(shell, "ingress enable --program /opt/traefik --node w1")
    assert predict(shell, "w1") == {
        "ingress": "manual 0 placement global tasks do not move",
        "web": "manual 0 router ingress",
    }
    succeed(shell, "ingress enable --program /opt/traefik --node w1 --node w2")
    assert predict(shell, "w1") == {}


def test_nodes_beyond_the_work_limit_are_never_safe(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    deploy(shell, "db: {command: db, volumes: ['data:/data']}", on="w2", more="volumes: {data: }")
    unknown = set()
    for limit in range(0, 200, 10):
        monkeypatch.setattr(failover, "STEPS_LIMIT", limit)
        estimate = json.loads(succeed(shell, "cluster status --format json"))["failover"]
        assert "w2" not in estimate.get("safe_nodes", ())
        assert not check(shell, "failover").startswith("passed")
        unknown.add(len(estimate.get("unknown_nodes", ())))
    assert {0, 2, 4} <= unknown
    monkeypatch.setattr(failover, "STEPS_LIMIT", 0)
    assert "has reached its work limit: m1, w1, w2, w3\n" in show(shell)


def test_output_is_short_for_a_large_cluster(shell: Shell) -> None:
    names = tuple(f"n{number}" for number in range(1000))
    outage = PredictedOutage(
        node="",
        services=names,
        recovery=OutageRecovery.MANUAL,
        cause=OutageCause.LOCAL_DATA,
        remedy="move it",
    )
    outages = tuple(replace(outage, node=name) for name in names[:100])
    estimate = FailoverEstimate(outages=outages, safe_nodes=names, unknown_nodes=names)
    table = show(shell, failover=estimate).partition("IF LOST")[2]
    assert "not shown: 80 outages" in table
    assert len(table) < 2000


def test_only_admins_get_the_estimate(shell: Shell) -> None:
    deploy(shell, "app: {command: app}")
    succeed(shell, f"user create anna --role deployer --file {shell.directory}/anna")
    shell.cluster.act_as("anna")
    assert "shop_app" not in succeed(shell, "cluster status --format json")
    assert "IF LOST" not in show(shell)


def test_every_cause_has_a_remedy() -> None:
    assert set(failover.REMEDIES) == set(OutageCause)
