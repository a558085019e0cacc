"""Tests of the `docker` CLI from Debian 12 and Debian sid."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from tests.clients.dockercli import IDLE, PLAIN, SYSTEM_DOCKER, Docker
from tests.clients.programs import install_debian_program
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually
from tests.support.suite import Unavailable

SETTLED_S = 60.0
# Shorten the monitor period, which the CLI waits for. The default is 5 s.
QUICK = (*PLAIN, "--update-monitor", "100ms")
# The wording of "not found" errors varies by version.
GONE = re.compile("(No|no) such [a-z]+: |(nope|back) not found")
USED = re.compile("in use by|is used by")
STACK = """
version: "3.8"
services:
  web:
    image: skep-test/busybox:1
    command: sleep 10000
    stop_signal: KILL
    networks: [front]
    configs: [{source: conf, target: /tmp/conf}]
    secrets: [key]
    environment: {COLOUR: "%s"}
    deploy: {replicas: 2, labels: {tier: front}}
  clock:
    image: skep-test/busybox:1
    command: sleep 10000
    stop_signal: KILL
networks:
  front: {driver: overlay}
configs:
  conf: {file: conf.txt}
secrets:
  key: {file: key.txt}
"""


@pytest.fixture(scope="session", params=["debian12", "sid"])
def docker_program(request: pytest.FixtureRequest) -> tuple[str, ...]:
    """Run every test in this module with each CLI version."""
    if request.param == "debian12":
        return (SYSTEM_DOCKER,)
    try:
        return install_debian_program("sid", "docker-cli", "docker")[0]
    except Unavailable as error:
        pytest.skip(str(error))


def running(docker: Docker, service: str) -> list[str]:
    """Return the IDs of a service's running tasks."""
    return [
        row["ID"]
        for row in docker.rows("service", "ps", service)
        if row["CurrentState"].startswith("Running") and row["DesiredState"] == "Running"
    ]


def test_version_and_info(docker: Docker) -> None:
    versions = json.loads(docker("version", "--format", "{{json .}}"))
    assert versions["Server"]["ApiVersion"] >= "1.41"
    assert docker("info", "--format", "{{.Swarm.LocalNodeState}} {{.Swarm.ControlAvailable}}") == (
        "active true"
    )
    output = docker("info")
    assert "Swarm: active" in output
    assert re.search(r"Is Manager: true", output)
    assert re.search(r"Managers: [1-9]", output)


def test_nodes(docker: Docker) -> None:
    heading, *rows = docker.table("node", "ls")
    assert heading == [
        *("ID", "HOSTNAME", "STATUS", "AVAILABILITY", "MANAGER STATUS", "ENGINE VERSION")
    ]
    assert {row[2] for row in rows} == {"Ready"}
    assert [row[4] for row in rows].count("Leader") == 1
    # The node that served the request is marked with an asterisk.
    assert sum(row[0].endswith("*") for row in rows) == 1
    output = docker("node", "inspect", "--pretty", "self")
    for line in ("Hostname:", "State:", "Availability:", "Platform:", "Resources:"):
        assert line in output


def test_node_labels_and_availability(docker: Docker) -> None:
    name = docker.worker()
    docker("node", "update", "--label-add", "zone=a", name)
    assert docker.inspect("node", name)["Spec"]["Labels"]["zone"] == "a"
    docker("service", "create", "-d", "--name", "web", *PLAIN, BUSYBOX, *IDLE)
    eventually(lambda: running(docker, "web"), SETTLED_S)
    docker("node", "update", "--availability", "drain", name)
    assert docker("node", "inspect", "-f", "{{.Spec.Availability}}", name) == "drain"
    docker("node", "update", "--availability", "active", "--label-rm", "zone", name)
    assert "zone" not in docker.inspect("node", name)["Spec"]["Labels"]
    eventually(lambda: running(docker, "web"), SETTLED_S)


def test_service_lifecycle(docker: Docker) -> None:
    """Create, scale, update, roll back and remove a service, and check the progress output."""
    output = docker("service", "create", "--name", "web", "--replicas", "2", *QUICK, BUSYBOX, *IDLE)
    assert "overall progress: 2 out of 2 tasks" in output
    assert "verify: Service" in output
    assert docker.table("service", "ls")[0] == [
        *("ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS")
    ]
    (row,) = docker.rows("service", "ls")
    assert (row["Name"], row["Mode"], row["Replicas"]) == ("web", "replicated", "2/2")
    assert row["Image"] == BUSYBOX

    heading, *tasks = docker.table("service", "ps", "web")
    assert heading == [
        *("ID", "NAME", "IMAGE", "NODE", "DESIRED STATE", "CURRENT STATE", "ERROR", "PORTS")
    ]
    assert [task[1] for task in tasks] == ["web.1", "web.2"]
    assert all(re.match(r"Running .+ ago", task[5]) for task in tasks)

    before = set(running(docker, "web"))
    output = docker("service", "scale", "web=3")
    assert "overall progress: 3 out of 3 tasks" in output
    assert before < set(running(docker, "web"))
    docker("service", "update", "--env-add", "A=1", "web")
    assert not before & set(running(docker, "web"))
    assert docker("service", "inspect", "-f", "{{.UpdateStatus.State}}", "web") == "completed"
    env = "{{.Spec.TaskTemplate.ContainerSpec.Env}}"
    assert docker("service", "inspect", "-f", env, "web") == "[A=1]"
    output = docker("service", "rollback", "web")
    assert "rollback: rollback completed" in output or "verify: Service" in output
    assert docker("service", "inspect", "-f", env, "web") == "[]"
    # Replaced tasks are listed below their replacements.
    assert any("\\_ web.1" in task[1] for task in docker.table("service", "ps", "web"))

    assert docker("service", "rm", "web") == "web"
    assert docker("service", "ls", "-q") == ""


def test_service_without_options(docker: Docker) -> None:
    """A service created without `--replicas` has one replica."""
    docker("service", "create", "--name", "web", *QUICK, BUSYBOX, *IDLE)
    assert docker.inspect("service", "web")["Spec"]["Mode"] == {"Replicated": {"Replicas": 1}}
    output = docker("service", "inspect", "--pretty", "web")
    for line in ("Service Mode:\tReplicated", " Replicas:\t1", "ContainerSpec:", " Image:"):
        assert line in output
    assert "Endpoint Mode:\tvip" in output


def test_service_with_many_options(docker: Docker) -> None:
    """`service inspect` returns the options that were specified."""
    docker.server.require_containers()
    docker("network", "create", "-d", "overlay", "back")
    docker("config", "create", "conf", "-", stdin="c")
    docker("secret", "create", "key", "-", stdin="s")
    flags = """--name full --replicas 2 --label tier=front --container-label x=y --env A=1
        --hostname h-{{.Task.Slot}} --workdir /tmp --user 0:0 --init --read-only --stop-signal INT
        --stop-grace-period 3s --mount type=tmpfs,target=/scratch,tmpfs-size=1048576
        --mount type=volume,source=data,target=/data --limit-cpu 0.5 --limit-memory 64m
        --reserve-cpu 0.1 --reserve-memory 8m --restart-condition on-failure --restart-delay 1s
        --restart-max-attempts 3 --restart-window 10s --constraint node.platform.os==linux
        --placement-pref spread=node.labels.zone --replicas-max-per-node 2 --network back
        --publish 8091:80 --publish mode=host,target=81,published=8092 --config conf
        --secret source=key,target=k,mode=0400 --update-parallelism 2 --update-delay 1s
        --update-order start-first --update-failure-action rollback --rollback-parallelism 1
        --health-cmd true --health-interval 2s --health-retries 2 --cap-add NET_ADMIN
        --cap-drop CHOWN --ulimit nofile=100:200 --host a:10.0.0.1 --dns 10.0.0.2 --sysctl
        net.ipv4.ip_forward=1 --log-driver json-file --log-opt max-size=1m"""
    docker("service", "create", "-d", "--no-resolve-image", *flags.split(), BUSYBOX, *IDLE)
    service = docker.inspect("service", "full")
    spec = service["Spec"]
    task = spec["TaskTemplate"]
    run = task["ContainerSpec"]
    assert spec["Labels"] == {"tier": "front"}
    assert run["Image"] == BUSYBOX
    assert run["Labels"] == {"x": "y"}
    assert run["Args"] == [*IDLE]
    assert run["Env"] == ["A=1"]
    assert (run["Hostname"], run["Dir"], run["User"]) == ("h-{{.Task.Slot}}", "/tmp", "0:0")
    assert (run["Init"], run["ReadOnly"]) == (True, True)
    assert (run["StopSignal"], run["StopGracePeriod"]) == ("INT", 3_000_000_000)
    assert [mount["Target"] for mount in run["Mounts"]] == ["/scratch", "/data"]
    assert run["Mounts"][0]["TmpfsOptions"]["SizeBytes"] == 1 << 20
    assert run["Healthcheck"]["Test"] == ["CMD-SHELL", "true"]
    assert run["Hosts"] == ["10.0.0.1 a"]
    assert run["DNSConfig"]["Nameservers"] == ["10.0.0.2"]
    assert run["Secrets"][0]["File"] == {"Name": "k", "UID": "0", "GID": "0", "Mode": 0o400}
    assert run["Configs"][0]["ConfigName"] == "conf"
    assert (run["CapabilityAdd"], run["CapabilityDrop"]) == (["CAP_NET_ADMIN"], ["CAP_CHOWN"])
    assert run["Ulimits"] == [{"Name": "nofile", "Hard": 200, "Soft": 100}]
    assert run["Sysctls"] == {"net.ipv4.ip_forward": "1"}
    assert task["Resources"]["Limits"] == {"NanoCPUs": 500_000_000, "MemoryBytes": 64 << 20}
    assert task["Resources"]["Reservations"] == {"NanoCPUs": 100_000_000, "MemoryBytes": 8 << 20}
    assert task["RestartPolicy"] == {
        **{"Condition": "on-failure", "Delay": 1_000_000_000, "MaxAttempts": 3},
        "Window": 10_000_000_000,
    }
    assert task["Placement"]["Constraints"] == ["node.platform.os==linux"]
    assert task["Placement"]["MaxReplicas"] == 2
    assert task["LogDriver"] == {"Name": "json-file", "Options": {"max-size": "1m"}}
    network = docker.inspect("network", "back")["Id"]
    assert task["Networks"] == [{"Target": network}]
    assert spec["UpdateConfig"]["Order"] == "start-first"
    assert (spec["UpdateConfig"]["Parallelism"], spec["UpdateConfig"]["FailureAction"]) == (
        2,
        "rollback",
    )
    modes = {port["PublishedPort"]: port["PublishMode"] for port in spec["EndpointSpec"]["Ports"]}
    assert modes == {8091: "ingress", 8092: "host"}
    addresses = {vip["NetworkID"]: vip["Addr"] for vip in service["Endpoint"]["VirtualIPs"]}
    assert re.fullmatch(r"10\.[\d.]+/24", addresses[network])
    assert "Mounts:" in docker("service", "inspect", "--pretty", "full")
    # An unrelated update must preserve fields that the CLI does not know about.
    docker("service", "update", "-d", "--label-add", "new=1", "full")
    again = docker.inspect("service", "full")["Spec"]
    assert again == {**spec, "Labels": {"tier": "front", "new": "1"}}


def test_failed_update_pauses(docker: Docker) -> None:
    """A failed update pauses, reports the reason, and exits with code 1."""
    docker("service", "create", "--name", "web", *QUICK, BUSYBOX, *IDLE)
    monitor = ("--update-monitor", "3s", "--restart-max-attempts", "1", "--restart-delay", "0s")
    result = docker.run("service", "update", *monitor, "--args", "false", "web")
    assert result.returncode == 1
    assert "service update paused: " in result.stderr
    assert docker("service", "inspect", "-f", "{{.UpdateStatus.State}}", "web") == "paused"
    errors = [row["Error"] for row in docker.rows("service", "ps", "--no-trunc", "web")]
    assert any("non-zero exit (1)" in error for error in errors)


def test_global_service_and_jobs(docker: Docker) -> None:
    docker("service", "create", "--name", "each", "--mode", "global", *QUICK, BUSYBOX, *IDLE)
    (row,) = docker.rows("service", "ls")
    assert row["Mode"] == "global"
    assert docker.error("service", "scale", "each=2") == (
        "each: scale can only be used with replicated or replicated-job mode"
    )
    job = ("--mode", "replicated-job", "--replicas", "2", "--restart-condition", "none")
    output = docker("service", "create", "--name", "job", *job, *PLAIN, BUSYBOX, "true")
    assert "job complete" in output
    (row,) = docker.rows("service", "ls", "--filter", "name=job")
    assert (row["Mode"], row["Replicas"]) == ("replicated job", "0/2 (2/2 completed)")
    assert all("Complete" in task[5] for task in docker.table("service", "ps", "job")[1:])


def test_logs(docker: Docker) -> None:
    script = "echo out; echo err >&2; sleep 10000"
    docker("service", "create", "--name", "web", *QUICK, BUSYBOX, "sh", "-c", script)
    output = eventually(lambda: read_both_streams(docker), SETTLED_S)
    (task,) = running(docker, "web")
    node = docker.rows("service", "ps", "web")[0]["Node"]
    assert output == (f"web.1.{task}@{node}    | out\n", f"web.1.{task}@{node}    | err\n")
    assert docker("service", "logs", "--raw", "web") == "out"
    assert re.match(r"\d{4}-\d\d-\d\dT[\d:.]+Z ", docker("service", "logs", "-t", "--raw", "web"))
    assert docker("service", "logs", "--raw", "--tail", "0", "web") == ""
    follower = docker.start("service", "logs", "-f", "--raw", "web")
    try:
        assert follower.stdout is not None
        assert follower.stdout.readline() == "out\n"
    finally:
        follower.terminate()
        follower.communicate()


def read_both_streams(docker: Docker) -> tuple[str, str] | None:
    """Return the service's stdout and stderr, or None until both have output."""
    result = docker.run("service", "logs", "web")
    return (result.stdout, result.stderr) if result.stdout and result.stderr else None


def test_stack(docker: Docker, tmp_path: Path) -> None:
    docker.server.require_containers()
    file = tmp_path / "stack.yml"
    file.write_text(STACK % "red")
    (tmp_path / "conf.txt").write_text("conf")
    (tmp_path / "key.txt").write_text("key")
    deploy = ("stack", "deploy", "--resolve-image", "never", "-c", str(file), "shop")
    output = docker(*deploy)
    for line in ("Creating network shop_front", "Creating config shop_conf"):
        assert line in output
    assert "Creating service shop_web" in output
    assert [(row["Name"], row["Services"]) for row in docker.rows("stack", "ls")] == [("shop", "2")]
    eventually(lambda: is_stack_running(docker), SETTLED_S)
    heading, *rows = docker.table("stack", "services", "shop")
    assert heading == ["ID", "NAME", "MODE", "REPLICAS", "IMAGE", "PORTS"]
    assert {row[1]: row[3] for row in rows} == {"shop_clock": "1/1", "shop_web": "2/2"}
    tasks = docker.table("stack", "ps", "shop")
    assert sorted(task[1] for task in tasks[1:]) == ["shop_clock.1", "shop_web.1", "shop_web.2"]

    # Redeploying the same file is a no-op, and a change replaces only that service's tasks.
    before = running(docker, "shop_web"), running(docker, "shop_clock")
    assert "Updating service shop_web" in docker(*deploy)
    assert (running(docker, "shop_web"), running(docker, "shop_clock")) == before
    file.write_text(STACK % "blue")
    docker(*deploy)
    eventually(lambda: len({*running(docker, "shop_web")} - {*before[0]}) == 2, SETTLED_S)
    assert running(docker, "shop_clock") == before[1]
    if skep := docker.server.skep:
        # Each deploy with changes creates a revision that the whole stack can roll back to.
        assert {
            row["revision"] for row in json.loads(skep("history", "-p", "shop", "--format", "json"))
        } == {1, 2}
        skep("rollback", "-p", "shop")
        assert "red" in docker("service", "inspect", "shop_web")

    output = docker("stack", "rm", "shop")
    for resource in (
        "service shop_web",
        "secret shop_key",
        "config shop_conf",
        "network shop_front",
    ):
        assert f"Removing {resource}" in output
    assert docker("stack", "ls", "--format", "{{.Name}}") == ""
    eventually(lambda: docker.run("stack", "ps", "shop").returncode, SETTLED_S)
    assert docker.error("stack", "ps", "shop") == "nothing found in stack: shop"


def is_stack_running(docker: Docker) -> bool:
    """Return whether all tasks of the stack are running."""
    replicas = {row["Name"]: row["Replicas"] for row in docker.rows("stack", "services", "shop")}
    return replicas == {"shop_clock": "1/1", "shop_web": "2/2"}


def test_configs_and_secrets(docker: Docker) -> None:
    docker.server.require_containers()
    docker("config", "create", "--label", "a=b", "conf", "-", stdin="hello")
    assert docker.table("config", "ls")[0] == ["ID", "NAME", "CREATED", "UPDATED"]
    (row,) = docker.rows("config", "ls")
    assert row["Name"] == "conf"
    assert re.search("second|minute", row["CreatedAt"])
    output = docker("config", "inspect", "--pretty", "conf")
    assert "Data:\nhello" in output
    assert "a=b" in output
    assert "already exists" in docker.error("config", "create", "conf", "-", stdin="hello")
    docker("secret", "create", "key", "-", stdin="s")
    assert docker.table("secret", "ls")[0] == ["ID", "NAME", "DRIVER", "CREATED", "UPDATED"]
    assert docker.inspect("secret", "key")["Spec"] == {"Name": "key", "Labels": {}}
    use = ("--secret", "key", "--config", "conf", *PLAIN)
    docker("service", "create", "-d", "--name", "web", *use, BUSYBOX, *IDLE)
    assert USED.search(docker.error("secret", "rm", "key"))
    assert USED.search(docker.error("config", "rm", "conf"))
    docker("service", "rm", "web")
    assert docker("config", "rm", "conf") == "conf"
    assert docker("secret", "rm", "key") == "key"


def test_networks(docker: Docker) -> None:
    subnet = ("--subnet", "10.70.0.0/24", "--gateway", "10.70.0.1")
    docker("network", "create", "-d", "overlay", "--label", "a=b", *subnet, "back")
    rows = {row["Name"]: row for row in docker.rows("network", "ls")}
    assert (rows["back"]["Driver"], rows["back"]["Scope"]) == ("overlay", "swarm")
    assert (rows["ingress"]["Driver"], rows["ingress"]["Scope"]) == ("overlay", "swarm")
    network = docker.inspect("network", "back")
    assert network["IPAM"]["Config"] == [{"Subnet": "10.70.0.0/24", "Gateway": "10.70.0.1"}]
    assert network["Labels"] == {"a": "b"}
    assert "already exists" in docker.error("network", "create", "-d", "overlay", "back")
    use = ("--network", "back", *PLAIN)
    docker("service", "create", "-d", "--name", "web", *use, BUSYBOX, *IDLE)
    assert USED.search(docker.error("network", "rm", "back"))
    docker("service", "rm", "web")
    eventually(lambda: docker.run("network", "rm", "back").returncode == 0, SETTLED_S)
    eventually(lambda: docker.run("network", "inspect", "back").returncode, SETTLED_S)
    assert GONE.search(docker.error("network", "inspect", "back"))


def test_events(docker: Docker) -> None:
    follower = docker.start("events", "--filter", "type=service", "--format", "{{json .}}")
    try:
        assert follower.stdout is not None
        docker("config", "create", "conf", "-", stdin="c")
        create = ("service", "create", "-d", "--name", "web", *PLAIN, BUSYBOX, *IDLE)
        # Events may be missed until the command has connected, which its first event confirms.
        service = docker(*create)
        event = json.loads(follower.stdout.readline())
        assert (event["Type"], event["Action"]) == ("service", "create")
        assert event["Actor"] == {"ID": service, "Attributes": {"name": "web"}}
        docker("service", "rm", "web")
        actions = iter(lambda: json.loads(follower.stdout.readline())["Action"], "remove")  # type: ignore[union-attr]
        assert set(actions) <= {"update"}
    finally:
        follower.terminate()
        follower.communicate()


def test_task_containers(docker: Docker) -> None:
    """`docker ps`, `exec` and `inspect` work on task containers, as on a Swarm node."""
    docker("service", "create", "--name", "web", *QUICK, BUSYBOX, *IDLE)
    (task,) = running(docker, "web")
    (container,) = docker("ps", "-q", "--filter", "name=web.1").split()
    assert docker("exec", container, "echo", "hello") == "hello"
    assert docker.run("exec", container, "sh", "-c", "exit 3").returncode == 3
    assert docker("exec", "-i", container, "cat", stdin="line\n") == "line"
    assert docker("inspect", "-f", "{{.Config.Image}}", container) == BUSYBOX
    # An ID that matches no container is looked up among the Swarm objects.
    assert docker("inspect", "-f", "{{.Status.State}}", task) == "running"


def test_join_tokens(docker: Docker) -> None:
    worker_token = docker("swarm", "join-token", "-q", "worker")
    manager_token = docker("swarm", "join-token", "-q", "manager")
    assert worker_token != manager_token
    assert worker_token in docker("swarm", "join-token", "worker")


def test_errors(docker: Docker) -> None:
    """Missing objects and name conflicts produce the errors and exit codes that scripts expect."""
    for kind, *words in (
        ("service", "ps", "nope"),
        ("service", "inspect", "nope"),
        ("service", "rm", "nope"),
        ("node", "update", "--label-add", "a=b", "nope"),
        ("secret", "rm", "nope"),
        ("config", "inspect", "nope"),
    ):
        assert GONE.search(docker.error(kind, *words)), (kind, words)
    assert "Error: No such object: nope" in docker.error("inspect", "nope")
    create = ("service", "create", "-d", *PLAIN, "--name")
    docker(*create, "web", BUSYBOX, *IDLE)
    again = docker.error(*create, "web", BUSYBOX, *IDLE)
    assert "already exists" in again
    assert "web" in docker("inspect", "-f", "{{.Spec.Name}}", "web")
