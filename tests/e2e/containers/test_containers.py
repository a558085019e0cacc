"""Containers on a complete cluster, driven only through the `skep` CLI."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.clients.dockercli import SYSTEM_DOCKER, Docker
from tests.clients.servers import Server
from tests.support.dockerd import BUSYBOX, Dockerd, dockerd
from tests.support.local_cluster import LocalCluster, eventually, get, local_cluster
from tests.support.netcluster import unavailable_reason

STACK = """
name: shop
services:
  web:
    image: skep-test/busybox:1
    command:
      - sh
      - -c
      - |
        trap 'exit 0' TERM
        echo $$SLOT >/tmp/index.html
        httpd -p 80 -h /tmp
        sleep 10000 & wait
    environment: {SLOT: "{{.Task.Slot}}"}
    hostname: "web-{{.Task.Slot}}"
    ports: ["8085:80"]
    deploy: {replicas: 3}
    configs: [conf]
    secrets: [{source: password, target: /etc/password, mode: 0400}]
    volumes: ["data:/data"]
    healthcheck: {test: nslookup web, interval: 30s, start_period: 20s, start_interval: 200ms}
configs: {conf: {file: conf.txt}}
secrets: {password: {environment: PASSWORD}}
volumes: {data: {}}
"""
WITHIN_S = 60.0


class Shop:
    """The cluster, its Docker engine, and the stack's files."""

    def __init__(self, cluster: LocalCluster, docker: Dockerd, folder: Path) -> None:
        self.cluster = cluster
        self.docker = docker
        self.file = folder / "shop.yml"
        self.conf = folder / "conf.txt"

    def deploy(self, conf: str) -> None:
        """Deploy the stack with the given config content."""
        self.file.write_text(STACK)
        self.conf.write_text(conf)
        self.cluster.skep("stack", "deploy", "-c", str(self.file), within_s=WITHIN_S)

    def inside(self, task: str, line: str) -> str:
        """Run a shell command inside a task and return its output."""
        return self.cluster.skep("exec", task, "--", "sh", "-c", line)

    def docker_command(self) -> Docker:
        """Return a Docker CLI that connects to a manager instead of an engine."""
        server = Server(
            "skep", self.cluster.skep("context", "show", "--format", "docker-host").strip()
        )
        return Docker((SYSTEM_DOCKER,), server, self.file.parent)

    def containers(self, service: str) -> list[dict[str, Any]]:
        """Return the service's running containers."""
        return [
            container
            for container in self.docker.containers()
            if container["Labels"].get("com.docker.swarm.service.name") == service
            and container["State"] == "running"
        ]


@pytest.fixture(scope="module")
def shop(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Shop]:
    if reason := unavailable_reason("containers"):
        pytest.skip(reason)
    directory = tmp_path_factory.mktemp("shop")
    with contextlib.ExitStack() as stack:
        docker = stack.enter_context(dockerd())
        flags = ("--managers", "1", "--plane", "kernel", "--engine", "docker")
        cluster = stack.enter_context(
            local_cluster(directory / "skep", *flags, "--docker-host", docker.url, stack=None)
        )
        cluster.environ["PASSWORD"] = "top secret"
        deployment = Shop(cluster, docker, directory)
        deployment.deploy("one\n")
        yield deployment
    assert docker.directory.exists() is False


def test_stack_has_files_dns_names_and_ports(shop: Shop) -> None:
    output = shop.inside("shop_web.1", "cat /conf /etc/password; stat -c %a /etc/password")
    assert output == "one\ntop secret400\n"
    # The subnet depends on the host's routes and name servers.
    subnet = shop.cluster.sdk.networks.get("shop_default").network.subnet
    assert subnet.removesuffix("0/24") in shop.inside("shop_web.2", "nslookup web")
    task_address = shop.inside("shop_web.3", "hostname -i").strip()
    assert task_address in shop.inside("shop_web.2", "nslookup web-3")
    addresses = [row["address"] for row in shop.cluster.workers()]
    bodies = {get(str(address), 8085)[1] for address in addresses for _ in range(6)}
    assert bodies == {"1\n", "2\n", "3\n"}
    names = {
        container["Names"][0].lstrip("/").rsplit(".", 1)[0]
        for container in shop.containers("shop_web")
    }
    assert names == {"shop_web.1", "shop_web.2", "shop_web.3"}


PREVIEWED = """
name: store
services:
  api:
    image: skep-test/busybox:1
    command: [sh, -c, "echo $COMPOSE_PROJECT_NAME | tee -a /data/log >/tmp/index.html;
      exec httpd -f -h /tmp"]
    stop_grace_period: 0s
    networks: {proxy: {aliases: [store-api]}}
    volumes: ["DIRECTORY:/data"]
networks: {proxy: {external: true}}
x-previews: {allow: [ALLOWED]}
"""


def test_preview_gets_neither_production_alias_nor_directory(shop: Shop, tmp_path: Path) -> None:
    skep, file, data = shop.cluster.skep, tmp_path / "store.yml", tmp_path / "pg"
    data.mkdir()

    def deploy(allowed: str, *flags: str) -> None:
        file.write_text(PREVIEWED.replace("DIRECTORY", str(data)).replace("ALLOWED", allowed))
        skep("deploy", "-c", str(file), *flags, within_s=WITHIN_S)

    def request(task: str, host: str) -> list[str]:
        return shop.inside(task, f"for i in $(seq 10); do wget -qO- http://{host}/; done").split()

    skep("network", "create", "proxy")
    create = ("service", "create", "--name", "client", "--stop-grace-period", "0s")
    skep(*create, "--network", "proxy", BUSYBOX, "--", "sleep", "10000", within_s=WITHIN_S)
    deploy("")
    # The preview's own file cannot opt in.
    deploy("all", "--preview", "pr-7")
    deploy("", "--preview", "pr-8", "--allow", "network:proxy")
    for host in ("store-api", "api"):
        assert request("client.1", host) == ["store"] * 10
    assert request("client.1", "store-pr-8_api") == ["store-pr-8"] * 10
    assert shop.inside("store-pr-7_api.1", "nslookup store_api >/dev/null || echo no") == "no\n"
    for preview in ("store-pr-7", "store-pr-8"):
        assert request(f"{preview}_api.1", "store-api") == [preview] * 10
        assert shop.inside(f"{preview}_api.1", "cat /data/log") == f"{preview}\n"
    mount = f"type=bind,source={data},target=/pg"
    rejected = shop.cluster.run("service", "update", "--mount-add", mount, "store-pr-7_api")
    assert rejected.returncode != 0
    assert f"--allow bind:{data}" in rejected.stderr
    stacks = ("store-pr-7", "store-pr-8", "store")
    skep("stack", "rm", "--volumes", "--force", *stacks, within_s=WITHIN_S)
    skep("service", "rm", "client", within_s=WITHIN_S)
    assert (data / "log").read_text() == "store\n"


def test_docker_cli_finds_container_by_engine_id(shop: Shop) -> None:
    docker = shop.docker_command()
    ids = {container["Id"] for container in shop.containers("shop_web")}
    assert set(docker("ps", "-q", "--no-trunc").split()) == ids
    for id_ in ids:
        name = docker("inspect", "-f", "{{.Name}}", id_[:12])
        assert docker("inspect", "-f", "{{.Status.ContainerStatus.ContainerID}}", name[-25:]) == id_


def test_docker_cli_supports_stats_top_and_cp(shop: Shop) -> None:
    docker, file = shop.docker_command(), shop.file.with_name("greeting")
    usage = docker("stats", "--no-stream", "--format", "{{.MemUsage}} {{.PIDs}}").splitlines()
    assert len(usage) == 3
    assert not any(line.startswith(("--", "0B")) or line.endswith(" 0") for line in usage)
    (container,) = docker("ps", "-q", "--filter", "name=shop_web.2").split()
    assert "httpd -p 80" in docker("top", container)
    file.write_text("hello")
    docker("cp", str(file), f"{container}:/tmp/greeting")
    assert shop.inside("shop_web.2", "cat /tmp/greeting") == "hello"
    docker("cp", f"{container}:/conf", str(file))
    assert file.read_text() == "one\n"


def test_a_secret_is_never_shown(shop: Shop) -> None:
    output = shop.cluster.skep("secret", "inspect", "shop_password")
    assert "shop_password" in output
    assert "top secret" not in output


def test_config_change_is_rolled_out_and_volumes_are_retained(shop: Shop) -> None:
    for slot in (1, 2, 3):
        shop.inside(f"shop_web.{slot}", f"echo {slot} >/data/slot-{slot}")
    before = {row["name"]: row["node"] for row in shop.cluster.running("shop_web")}
    shop.deploy("two\n")
    assert shop.inside("shop_web.1", "cat /conf") == "two\n"
    assert {row["name"]: row["node"] for row in shop.cluster.running("shop_web")} == before
    assert "slot-2" in shop.inside("shop_web.2", "ls /data")
    assert [row["name"] for row in shop.cluster.rows("volume", "ls")] == ["shop_data"]


def test_externally_removed_container_is_replaced(shop: Shop) -> None:
    run = ("service", "create", "--name", "clock", "--restart-delay", "0s", BUSYBOX)
    shop.cluster.skep(*run, "--", "sh", "-c", "while :; do date; sleep 1; done", within_s=WITHIN_S)
    (container,) = shop.containers("clock")
    shop.docker.call("DELETE", f"/containers/{container['Id']}?force=1")

    def is_replaced() -> bool:
        containers = shop.containers("clock")
        return len(containers) == 1 and containers[0]["Id"] != container["Id"]

    eventually(is_replaced, WITHIN_S, "the container is replaced")
    eventually(
        lambda: len(shop.cluster.running("clock")) == 1,
        WITHIN_S,
        "the new task is reported as running",
    )
    (old,) = [row for row in shop.cluster.tasks("clock") if row["desired_state"] == "shutdown"]
    assert "task: non-zero exit (137)" in str(old["error"])
    shop.cluster.skep("service", "rm", "clock", within_s=WITHIN_S)
    assert shop.containers("clock") == []


@pytest.mark.parametrize(
    ("words", "answer"),
    [
        (("nosuch.invalid/image:1",), "cannot reach registry nosuch.invalid"),
        ((BUSYBOX, "--", "no-such-program"), 'executable "no-such-program" not found in the image'),
        (("--mount", "type=bind,source=/no/such,target=/x", BUSYBOX), "/no/such"),
    ],
)
def test_failing_task_reports_cause(shop: Shop, words: tuple[str, ...], answer: str) -> None:
    shop.cluster.skep("service", "create", "--name", "bad", "-d", *words)
    eventually(
        lambda: answer in shop.cluster.skep("service", "ps", "--no-trunc", "bad"), WITHIN_S, answer
    )
    shop.cluster.skep("service", "rm", "bad", within_s=WITHIN_S)


def test_engine_restart_neither_loses_nor_duplicates_containers(shop: Shop) -> None:
    before = {container["Id"] for container in shop.containers("shop_web")}
    shop.docker.kill()
    shop.docker.start()
    shop.cluster.skep("service", "scale", "shop_web=4", within_s=WITHIN_S)
    eventually(lambda: len(shop.containers("shop_web")) == 4, WITHIN_S, "four")
    assert before <= {container["Id"] for container in shop.containers("shop_web")}
    shop.cluster.skep("service", "scale", "shop_web=3", within_s=WITHIN_S)


def test_restarted_agents_adopt_their_containers(shop: Shop) -> None:
    eventually(lambda: len(shop.containers("shop_web")) == 3, WITHIN_S, "three")
    before = {container["Id"] for container in shop.containers("shop_web")}
    agents = [f"{row['name']}.agent" for row in shop.cluster.workers()]
    shop.cluster.kill(*agents)
    shop.cluster.start(*agents)
    eventually(
        lambda: all(row["status"] == "ready" for row in shop.cluster.workers()), WITHIN_S, "ready"
    )
    eventually(lambda: len(shop.cluster.running("shop_web")) == 3, WITHIN_S, "adopted")
    assert {container["Id"] for container in shop.containers("shop_web")} == before


def test_removed_volume_is_deleted_even_if_its_node_was_down(shop: Shop) -> None:
    skep = shop.cluster.skep
    mount = ("--mount", "source=cache,target=/cache", "--stop-grace-period", "0s")
    skep("service", "create", "--name", "cache", *mount, BUSYBOX, "--", "sleep", "10000")
    skep("exec", "cache.1", "--", "touch", "/cache/old")
    [row] = shop.cluster.running("cache")
    shop.cluster.kill(f"{row['node']}.agent")
    skep("service", "rm", "--detach", "cache")
    assert skep("volume", "rm", "--force", "--detach", "cache") == "cache\n"
    # The old container keeps running, and another service waits for a new volume.
    skep("service", "create", "-d", "--name", "next", *mount, BUSYBOX, "--", "sleep", "10000")
    shop.cluster.start(f"{row['node']}.agent")
    eventually(
        lambda: len(shop.cluster.running("next")) == 1, WITHIN_S, "the new service is running"
    )
    assert shop.inside("next.1", "ls /cache") == ""
    skep("service", "rm", "next", within_s=WITHIN_S)
    skep("volume", "rm", "--force", "cache", within_s=WITHIN_S)
    volumes = shop.docker.get("/volumes")["Volumes"]
    assert "cache" not in [volume["Name"] for volume in volumes]


def test_database_on_removed_node_waits_for_volume_restore(shop: Shop) -> None:
    skep, file = shop.cluster.skep, str(shop.file.with_name("base.tar"))
    mounts = ("--mount", "source=base,target=/base", "--mount", "source=logs,target=/logs")
    create = ("service", "create", "--name", "db", "--stop-grace-period", "0s", *mounts)
    skep(*create, BUSYBOX, "--", "sleep", "10000", within_s=WITHIN_S)
    shop.inside("db.1", "echo precious >/base/rows")
    skep("volume", "export", "base", file)
    shop.inside("db.1", "echo newer >/base/rows")
    [row] = shop.cluster.running("db")
    skep("node", "rm", "--force", row["node"], within_s=WITHIN_S)

    advice = skep("why", "db")
    restore_base = re.findall("'skep (volume import base [^']+)'", advice)[0]
    reset_logs = re.findall("'skep (volume recover logs --empty[^']*)'", advice)[0]
    skep(*reset_logs.split(), "--yes")
    skep(*restore_base.replace("FILE", file).split())
    eventually(
        lambda: len(shop.cluster.running("db")) == 1, WITHIN_S, "the database is running again"
    )
    assert shop.inside("db.1", "cat /base/rows") == "precious\n"
