"""Tests that the Prometheus rules and the Grafana dashboard use metrics that Skep exports."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator
from typing import Any

import pytest
import yaml
from prometheus_client import ProcessCollector
from prometheus_client.core import CollectorRegistry

from skep.discovery.local.core import Ports
from tests.support.deploy_files import DEPLOY, dashboard
from tests.support.sources import ROOT

METRIC_SOURCES = (
    "manager/server/adapters/metrics.py",
    "worker/adapters/metrics.py",
    "netproxy/adapters/metrics.py",
    "skep/telemetry.py",
)
# Series name suffixes for each metric type.
SUFFIXES = {
    "counter": ("_total",),
    "gauge": ("",),
    "histogram": ("_bucket", "_count", "_sum"),
    "summary": ("_count", "_sum"),
}
NAMES = re.compile(r"\b(?:skep|process)_[a-z0-9_]+\b")


def series_in(path: str) -> Iterator[str]:
    """Yield the names of all series that a source file defines."""
    for call in ast.walk(ast.parse((ROOT / path).read_text())):
        if not isinstance(call, ast.Call) or not isinstance(call.func, ast.Name) or not call.args:
            continue
        metric_type = call.func.id.removesuffix("MetricFamily").strip("_").lower()
        name = call.args[0]
        if (
            metric_type in SUFFIXES
            and isinstance(name, ast.Constant)
            and isinstance(name.value, str)
        ):
            # The netproxy's helpers add the prefix to the name.
            is_short = not name.value.startswith("skep_")
            stem = f"skep_netproxy_{name.value}" if is_short else name.value
            yield from (stem + suffix for suffix in SUFFIXES[metric_type])


@pytest.fixture(scope="module")
def exported() -> set[str]:
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    process_metrics = {sample.name for metric in registry.collect() for sample in metric.samples}
    return process_metrics.union(*map(series_in, METRIC_SOURCES))


def rules() -> list[dict[str, Any]]:
    groups = yaml.safe_load((DEPLOY / "prometheus/skep.rules.yml").read_text())["groups"]
    return [rule for group in groups for rule in group["rules"]]


def test_metric_names_are_discovered(exported: set[str]) -> None:
    assert {
        "skep_raft_is_leader",
        "skep_raft_commit_seconds_bucket",
        "skep_worker_moves_total",
        "skep_netproxy_applied_version",
        "skep_netproxy_strays_total",
        "skep_netproxy_vip_round_trip_seconds_sum",
        "skep_loop_stall_seconds_total",
    } <= exported
    assert "skep_loop_stall_seconds" not in exported


def test_every_panel_queries_exported_metrics(exported: set[str]) -> None:
    queried = NAMES.findall(json.dumps(dashboard()))
    assert len(set(queried)) > 30
    assert set(queried) <= exported


def test_every_alert_queries_exported_metrics(exported: set[str]) -> None:
    for rule in rules():
        assert set(NAMES.findall(json.dumps(rule))) <= exported, rule["alert"]
        assert rule["annotations"].keys() == {"summary", "action"}, rule["alert"]


def test_no_alert_subtracts_from_an_aggregate_without_labels() -> None:
    """Prometheus would find no series with matching labels, so the alert would never fire."""
    for rule in rules():
        assert not re.match(r"(?:max|min|sum)\([^()]*\) [-+*/] skep_", rule["expr"]), rule["alert"]


def test_panels_do_not_overlap() -> None:
    occupied: set[tuple[int, int]] = set()
    for panel in dashboard()["panels"]:
        position = panel["gridPos"]
        cells = {
            (position["x"] + x, position["y"] + y)
            for x in range(position["w"])
            for y in range(position["h"])
        }
        assert not cells & occupied, panel["title"]
        assert max(x for x, _ in cells) < 24, panel["title"]
        occupied |= cells


def test_scrape_ports_match_a_local_cluster() -> None:
    jobs = yaml.safe_load((DEPLOY / "prometheus/prometheus.yml").read_text())["scrape_configs"]
    ports = {
        job["job_name"]: {
            int(target.rpartition(":")[2])
            for config in job["static_configs"]
            for target in config["targets"]
        }
        for job in jobs
    }
    assert ports == {
        "skep-manager": {Ports().manager_metrics},
        "skep-agent": {Ports().agent_metrics},
        "skep-netproxy": {Ports().netproxy_metrics},
    }
