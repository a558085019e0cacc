"""A cluster state in which every change of the web UI is valid, with the parameters of each.

The stack "bank" has secrets and confidential values, all of which contain `MARK`.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path

from skep.client import FailedPrecondition
from skep.explain.copies import list_retained
from skep.explain.text import short_id
from tests.browser.steps import find_volume
from tests.support.git_server import git_server
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.s3 import S3Server

MARK = "hunter2"
WITHIN_S = 180.0
LOST_NODE = "w3"
_SLEEP = {"command": "sleep 9000", "deploy": {"update_config": {"monitor": "0s"}}}
Params = Mapping[str, object]


@dataclass(frozen=True)
class Bank:
    """What exists in the cluster."""

    changes: Mapping[str, Params]
    """Valid parameters, by change."""
    pages: tuple[str, ...]
    """The pages of the objects."""
    secrets: tuple[str, ...]
    task_id: str


def _write_stack(release: str) -> str:
    def with_volume(name: str, condition: str) -> dict[str, object]:
        placement = {"constraints": [f"node.hostname {condition}"]}
        return {**_SLEEP, "volumes": [f"{name}:/data"], "deploy": {"placement": placement}}

    environment = {"PASSWORD": f"{MARK}-env", "KEY": '{{secret "bank_key"}}'}
    services = {
        "web": {
            **_SLEEP,
            "command": f"sh -c 'echo ready; exec sleep 9000' {MARK}-argument",
            "environment": {**environment, "RELEASE": release},
            "x-http": "bank.example.org",
            # Without a check, it would have to listen on the routed port.
            "healthcheck": {"test": "true", "start_period": "60s", "start_interval": "200ms"},
        },
        "db": with_volume("data", f"!= {LOST_NODE}"),
        "archive": with_volume("old", "== w1"),
        "lost": with_volume("gone", f"== {LOST_NODE}"),
        "idle": _SLEEP,
    }
    return json.dumps(
        {
            "services": services,
            "jobs": {"report": {"command": "true", "triggers": {"schedule": ["0 3 1 1 *"]}}},
            "volumes": {"data": {}, "old": {}, "gone": {}},
            "secrets": {"bank_key": {"external": True}},
        }
    )


def _deploy(cluster: LocalCluster, directory: Path) -> None:
    """Deploy two releases, and make backups and a retained copy."""
    (value := directory / "value").write_text(f"{MARK}-file")
    cluster.skep("secret", "create", "bank_key", str(value))
    cluster.skep("config", "create", "notes", str(value))
    for release in ("one", "two"):
        (directory / "bank.yml").write_text(_write_stack(release))
        cluster.skep(
            "stack", "deploy", "-c", str(directory / "bank.yml"), "bank", within_s=WITHIN_S
        )
    (find_volume(cluster, "bank_db", "bank_data") / "accounts").write_text(f"{MARK}-data")
    cluster.skep("backup", "run", within_s=WITHIN_S)
    cluster.skep("backup", "restore", "bank_data", "--yes", within_s=WITHIN_S)


def _cause_trouble(cluster: LocalCluster) -> None:
    """Leave work unfinished, so that pages have remedies and operations can be canceled."""
    sdk, create = cluster.sdk, ("service", "create", "--update-monitor=0s")
    sdk.stacks.stop("bank", ["bank_idle"])
    cluster.kill(LOST_NODE)
    away = f"--constraint=node.hostname != {LOST_NODE}"
    cluster.skep(*create, away, "--name=next", "--update-strategy=blue-green", "sleep", "9000")
    cluster.skep("service", "update", "next", "--env-add=RELEASE=two", within_s=WITHIN_S)
    command = ("--", "sh", "-c", 'test -z "$FAIL" && exec sleep 9000')
    cluster.skep(*create, away, "--name=stuck", "--update-failure-action=pause", *command)
    cluster.run("service", "update", "stuck", "--env-add=FAIL=1", "--update-monitor=30s")
    cluster.skep(*create, "-d", "--name=learner", "--constraint=node.labels.gpu == 1", "sleep", "9")

    def can_recover() -> bool:
        with suppress(FailedPrecondition):
            return bool(sdk.restores.plan_recovery("bank_lost").choices)
        return False

    eventually(can_recover, WITHIN_S, "a volume on a node that is down")
    # The lost node may have stored their earlier backups.
    for volume in ("bank_data", "bank_old"):
        cluster.skep("backup", "run", volume, within_s=WITHIN_S)


@contextmanager
def bank(cluster: LocalCluster, s3: S3Server, directory: Path) -> Iterator[Bank]:
    """Create the objects. One worker is down afterward."""
    with git_server(directory) as git:
        git.commit({"compose.yaml": json.dumps({"services": {"web": _SLEEP}})})
        _deploy(cluster, directory)
        _cause_trouble(cluster)
        follow = ("stack", "follow", "wiki", f"{git.url}/shop", "--yes", "--privileged")
        cluster.skep(*follow, "--ca-file", str(directory / "git.pem"), within_s=WITHIN_S)
        cluster.skep("notify", "add", "--name=pager", f"http://127.0.0.1:1/{MARK}-hook")
        cluster.skep("user", "create", "ben", "--role=deployer", "--file", str(directory / "ben"))
        task_id = eventually(lambda: cluster.running("bank_web"), WITHIN_S)[0]["id"]
        source = {"url": f"{git.url}/shop", "ca_certificate": (directory / "git.pem").read_text()}
        changes = {
            **_list_workload_changes(task_id),
            **_list_volume_changes(cluster),
            **_list_admin_changes(s3),
            "follow": {"name": "wiki", "privileged": True, **source},
        }
        services = ("bank_web", "bank_idle", "bank_report", "bank_lost", "next", "stuck", "learner")
        pages = (
            *(f"/service/{name}" for name in services),
            *(f"/stack/bank/{tab}" for tab in ("releases", "logs", "data", "settings")),
            "/stack/wiki/settings",
            *("/stack/bank", "/stack/wiki", "/deploy/bank", f"/terminal/{task_id}"),
            *("/volume/bank_data", "/volume/bank_gone", "/file/bank_key", "/file/notes"),
            *("/node/w1", f"/node/{LOST_NODE}", "/network/bank_default"),
        )
        secrets = (
            MARK,
            s3.manager.secret_key,
            cluster.skep("backup", "key").split()[0],
            *(cluster.skep("join-token", role, "-q").strip() for role in ("worker", "manager")),
        )
        yield Bank(changes, pages, secrets, task_id)


def _share(names: tuple[str, ...], params: Params) -> dict[str, Params]:
    return dict.fromkeys(names, params)


def _list_workload_changes(task_id: str) -> dict[str, Params]:
    web = {"ref": "bank_web"}
    return {
        **_share(("stop", "rollback", "restart-service", "remove"), web),
        **_share(("stop-stack", "start-stack", "restart-stack"), {"ref": "bank"}),
        **_share(("rollback-stack", "remove-stack"), {"ref": "bank"}),
        **_share(("run-job", "pause-job", "resume-job"), {"ref": "bank_report"}),
        **_share(("promote", "abort"), {"ref": "next"}),
        **_share(("resume-following", "unfollow"), {"name": "wiki"}),
        "deploy": {"name": "bank", "file": json.dumps({"services": {"more": _SLEEP}})},
        "start": {"ref": "bank_idle"},
        "resume": {"ref": "stuck"},
        "restart": {"ref": task_id},
        "scale": {**web, "replicas": 2},
        "edit": {**web, "env": "RELEASE=three"},
        "add-host": {**web, "host": "pay.example.org"},
        "remove-host": {**web, "route": "bank.example.org"},
        "create-file": {"name": "more", "data": "text", "is_secret": True},
        "remove-file": {"ref": "notes"},
        "rotate-secret": {"ref": "bank_key", "data": "new"},
        "update-image": {**web, "image": "nginx:2"},
        "check-images": {},
    }


def _list_volume_changes(cluster: LocalCluster) -> dict[str, Params]:
    sdk, data = cluster.sdk, {"ref": "bank_data"}
    backup = {**data, "backup": sdk.backups.list("bank_data").backups[0].id}
    (volume,) = (view.volume for view in sdk.volumes.list() if view.volume.name == "bank_data")
    copy = {**data, "retained": short_id(list_retained(volume)[0].id)}
    node = cluster.running("bank_db")[0]["node"]
    return {
        "back-up": data,
        **_share(("verify-backup", "restore-backup"), backup),
        **_share(("restore-retained", "remove-retained"), copy),
        "recover-service": {"ref": "bank_lost", "choice": "empty"},
        "move-volume": {**data, "node": "w2" if node == "w1" else "w1"},
        "cancel-operation": {"ref": sdk.restores.verify("bank_old", check="sleep 9000").id},
    }


def _list_admin_changes(s3: S3Server) -> dict[str, Params]:
    keys = {"key_id": s3.manager.access_key, "secret": s3.manager.secret_key}
    policy = {"schedule": "0 4 1 1 *", "timezone": "UTC", "keep": "last=3"}
    return {
        **_share(("show-recovery-key", "confirm-recovery-key", "join-command"), {}),
        **_share(("test-channel", "remove-channel"), {"ref": "pager"}),
        **_share(("rotate-user", "remove-user"), {"ref": "ben"}),
        "add-destination": {"name": "second", "kind": "s3", "url": s3.url("skep/second"), **keys},
        "remove-destination": {"name": "offsite"},
        "set-backup-policy": {"destination": "nodes", **policy},
        "availability": {"ref": "w1", "availability": "pause"},
        "label": {"ref": "w1", "key": "gpu", "value": "1"},
        "role": {"ref": "w1", "role": "manager"},
        "add-channel": {"url": "http://127.0.0.1:1/other", "name": "other"},
        "start-operation": {"kind": "rebalance"},
        "schedule-operation": {"kind": "rebalance", "mode": "on"},
        "enable-ingress": {
            **{"engine": "process", "program": "traefik", "certificates": "none"},
            **{"http_port": 8481, "https_port": 8844},
        },
        "retry-certificates": {},
        "create-user": {"name": "eve", "role": "admin"},
        "limit-user": {"ref": "ben", "tasks": 1},
    }
