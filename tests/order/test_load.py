"""When the last of seven services fails, the whole stack rolls back without losing a request."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from skep.cli.errors import Exit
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
    """Return a stack file in which each service depends on the previous one."""
    text, previous = "services:", ""
    for index, name in enumerate(SERVICES):
        port, examples = FIRST_PORT + index, ROOT / "examples"
        text += SERVICE.format(name=name, failing=FAILING, port=port, examples=examples)
        text += (
            f"    depends_on: {{{previous}: {{condition: service_healthy}}}}\n" if previous else ""
        )
        previous = name
    return text


@pytest.mark.parametrize("engine", ["process"], indirect=True)
def test_seven_services_roll_back_together(cluster: LocalCluster, tmp_path: Path) -> None:
    file = tmp_path / "compose.yaml"
    file.write_text(stack())
    nodes = [str(node["address"]) for node in cluster.workers()]
    ports = [FIRST_PORT + index for index in range(len(SERVICES))]

    def deploy(version: int) -> tuple[int, str]:
        commands = Commands({**cluster.environ, "VERSION": str(version)})
        result = commands.run("stack", "deploy", "-q", "-c", str(file), NAME, within_s=LIMIT_S)
        return result.returncode, result.stderr

    async def play() -> Report:
        addresses = [f"{node}:{port}" for port in ports for node in nodes]
        version = 1
        async with Load(addresses, per_s=PER_S, limit_s=LOAD_LIMIT_S) as load:
            while load.report.total < REQUESTS:
                version += 1
                code, stderr = await asyncio.to_thread(deploy, version)
                assert code == Exit.ROLLED_BACK, stderr
                assert f"{NAME}_{FAILING} failed" in stderr
                assert f"no licence for {version}" in stderr
        print(f"{version - 1} releases of {len(SERVICES)} services under load: {load.report}")
        return load.report

    try:
        code, stderr = deploy(1)
        assert code == Exit.OK, stderr
        report = asyncio.run(play())
        assert not report.failures, str(report)
        for port in ports:
            assert "version 1\n" in get(nodes[0], port)[1]
    finally:
        cluster.skep("stack", "rm", NAME)
