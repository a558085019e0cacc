"""A release of seven services whose last one fails: no request is lost, and all are as before."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep.cli.errors import Exit
from skep.domain.spec.service import DOCKER
from tests.order.conftest import ENGINE
from tests.order.plays import NAME
from tests.support.commands import Commands
from tests.support.load import Load, Report
from tests.support.local_cluster import ROOT, LocalCluster, get

REQUESTS = 20_000
PER_S = 200.0
LIMIT_S = 900.0
# Busy machines send fewer requests a second.
LOAD_LIMIT_S = 3600.0
FIRST_PORT = 8101
SERVICES = ("auth", "users", "stock", "prices", "orders", "mail", "shop")
FAILING = SERVICES[-1]

SERVICE = """
  {name}:
    x-engine: process
    command: >-
      sh -c 'if [ $$VERSION != 1 ] && [ {name} = {failing} ];
      then echo no licence for $$VERSION; exit 3; fi;
      exec python3 -S web.py $$ADDRESS'
    working_dir: {examples}
    environment: {{VERSION: "${{VERSION}}", ADDRESS: "{{{{.Task.Address}}}}:8080"}}
    ports: ["{port}:8080"]
    stop_grace_period: 30s
    healthcheck:
      test: [CMD, python3, -S, web.py, --probe, "{{{{.Task.Address}}}}:8080"]
      interval: 5s
      start_period: 10s
      start_interval: 200ms
    deploy: {{replicas: 2, update_config: {{monitor: 1s}}}}
"""


def stack() -> str:
    """Each service waits for the one before."""
    text, before = "services:", ""
    for place, name in enumerate(SERVICES):
        port, examples = FIRST_PORT + place, ROOT / "examples"
        text += SERVICE.format(name=name, failing=FAILING, port=port, examples=examples)
        text += f"    depends_on: {{{before}: {{condition: service_healthy}}}}\n" if before else ""
        before = name
    return text


@pytest.mark.skipif(ENGINE == DOCKER, reason="its services are processes")
def test_seven_services_stay_or_go_back_together(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(stack())
    nodes = [str(node["address"]) for node in cluster.workers()]
    ports = [FIRST_PORT + place for place in range(len(SERVICES))]

    def deploy(version: int) -> tuple[int, str]:
        commands = Commands({**cluster.environ, "VERSION": str(version)})
        done = commands.run("stack", "deploy", "-q", "-c", str(file), NAME, within_s=LIMIT_S)
        return done.returncode, done.stderr

    async def play() -> Report:
        addresses = [f"{node}:{port}" for port in ports for node in nodes]
        version = 1
        async with Load(addresses, per_s=PER_S, limit_s=LOAD_LIMIT_S) as load:
            while load.report.total < REQUESTS:
                version += 1
                code, said = await asyncio.to_thread(deploy, version)
                assert code == Exit.ROLLED_BACK, said
                assert f"{NAME}_{FAILING} failed" in said
                assert f"no licence for {version}" in said
        print(f"{version - 1} releases of {len(SERVICES)} services under load: {load.report}")
        return load.report

    try:
        code, said = deploy(1)
        assert code == Exit.OK, said
        report = asyncio.run(play())
        assert not report.failures, str(report)
        for port in ports:
            assert "version 1\n" in get(nodes[0], port)[1]
    finally:
        cluster.skep("stack", "rm", NAME)
