"""Prometheus's promtool evaluates the shipped alerting rules and the dashboard's queries."""

from __future__ import annotations

import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.deploy_files import DEPLOY, dashboard
from tests.support.hubimages import SUITE
from tests.support.suite import suite_root

DAY = 86_400
LEADERS = {'skep_raft_is_leader{instance="m1"}': 1, 'skep_raft_is_leader{instance="m2"}': 0}


def run_promtool(command: str, document: object, directory: Path) -> None:
    promtool = shutil.which("promtool") or suite_root(SUITE, ["promtool"]) / "usr/bin/promtool"
    path = directory / "input.yml"
    path.write_text(json.dumps(document))
    subprocess.run((promtool, command, "rules", path), check=True)


def certificate(remaining_days: int, lifetime_days: int) -> dict[str, int]:
    labels = '{instance="m1",kind="ingress",name="example.com"}'
    return {
        f"skep_cluster_certificate_expiry_timestamp_seconds{labels}": remaining_days * DAY,
        f"skep_cluster_certificate_lifetime_seconds{labels}": lifetime_days * DAY,
    }


@pytest.mark.parametrize(
    ("series", "alert"),
    [
        ({'skep_backup_failed{instance="m1",volume="data"}': 1}, "SkepBackupFailed"),
        ({'skep_backup_failed{instance="m1",volume="data"}': 0}, ""),
        ({'skep_backup_overdue{instance="m1",volume="data"}': 1}, "SkepBackupOverdue"),
        ({'skep_backup_overdue{instance="m2",volume="data"}': 1}, ""),
        ({'skep_backups_paused{instance="m1"}': 1}, "SkepBackupsPaused"),
        (certificate(10, 90), "SkepClusterCertificateExpires"),
        (certificate(0, 90), "SkepClusterCertificateExpires"),
        (certificate(20, 365), ""),
        (certificate(3, 6), ""),
    ],
)
def test_exactly_the_expected_alert_fires(
    series: dict[str, int], alert: str, tmp_path: Path
) -> None:
    inputs = [{"series": name, "values": f"{n}+0x420"} for name, n in (LEADERS | series).items()]
    query = {
        "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
        "eval_time": "7h",
        "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] if alert else [],
    }
    test = {"interval": "1m", "input_series": inputs, "promql_expr_test": [query]}
    rules = str(DEPLOY / "prometheus/skep.rules.yml")
    run_promtool("test", {"rule_files": [rules], "tests": [test]}, tmp_path)


def test_dashboard_queries_are_valid(tmp_path: Path) -> None:
    targets = [target for panel in dashboard()["panels"] for target in panel.get("targets", ())]
    rules = [
        {"record": f"query{number}", "expr": target["expr"].replace("$__rate_interval", "1m")}
        for number, target in enumerate(targets)
    ]
    run_promtool("check", {"groups": [{"name": "dashboard", "rules": rules}]}, tmp_path)
