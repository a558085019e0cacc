"""Core features with real processes: the cluster that `skep local up` creates, under many kinds of
failure.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import grpc
import pytest

from skep.api import protobuf_convert
from skep.client import ClientError
from skep.domain.identity import manager_host
from skep.domain.messages.control import CreateServiceRequest
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec
from skep.identity.adapters.credentials import Credentials, read_identity_metadata
from tests.support.local_cluster import (
    ROOT,
    LocalCluster,
    eventually,
    get,
    is_alive,
    kill_pid,
    local_cluster,
)
from tests.support.suspended import suspend

# Ten times the benchmark targets, because these tests check results rather than speed.
REPLACED_S = 30.0
FAILED_OVER_S = 30.0
NODE_LOST_S = 100.0
SERVED_AGAIN_S = 20.0


def addresses(cluster: LocalCluster) -> list[str]:
    return [str(node["address"]) for node in cluster.workers()]


def count_responses(cluster: LocalCluster, requests: int) -> Counter[str]:
    """Send requests to all workers in turn, and count the responses by replica. All must
    succeed.
    """
    counts: Counter[str] = Counter()
    targets = addresses(cluster)
    for number in range(requests):
        status, body = get(targets[number % len(targets)])
        assert status == 200
        match = re.search(r"web\.(\d+)", body)
        assert match, body
        counts[match.group()] += 1
    return counts


def test_up_converges_and_every_worker_reaches_every_replica(cluster: LocalCluster) -> None:
    nodes = cluster.nodes()
    assert len(nodes) == 6
    assert {node["status"] for node in nodes} == {"ready"}
    assert sum(1 for node in nodes if node["leader"]) == 1
    for address in addresses(cluster):
        assert get(address)[0] == 200
    assert set(count_responses(cluster, 300)) == {"web.1", "web.2", "web.3"}


def test_node_without_replica_forwards_requests(cluster: LocalCluster) -> None:
    cluster.skep("service", "scale", "web=1")
    assert len(count_responses(cluster, 30)) == 1


def test_killed_replica_is_replaced_and_reported(cluster: LocalCluster) -> None:
    victim = cluster.running()[0]
    kill_pid(int(victim["pid"]))

    def replaced() -> bool:
        now = cluster.running()
        return len(now) == 3 and all(task["id"] != victim["id"] for task in now)

    eventually(replaced, REPLACED_S, "a new replica")
    old = next(task for task in cluster.tasks() if task["id"] == victim["id"])
    assert (old["state"], old["exit_code"]) == ("failed", 137)
    assert "137" in cluster.skep("service", "ps", "web")


def test_killed_leader_is_replaced_without_affecting_tasks(cluster: LocalCluster) -> None:
    pids = {task["id"]: task["pid"] for task in cluster.running()}
    leader = cluster.leader()
    cluster.kill(leader)
    eventually(
        lambda: cluster.run("service", "scale", "web=5").returncode == 0, FAILED_OVER_S, "scaled"
    )
    assert cluster.leader() != leader
    after = {task["id"]: task["pid"] for task in cluster.running()}
    assert len(after) == 5
    assert pids.items() <= after.items()
    cluster.start(leader)


def test_suspended_leader_does_not_affect_tasks(cluster: LocalCluster) -> None:
    """Workers must find the new leader before it marks their nodes as lost."""
    before = {task["id"]: task["pid"] for task in cluster.running()}
    stuck = cluster.leader()
    pid = cluster.pid_of(stuck)
    suspend(pid)
    try:
        # The new leader evaluates all nodes at once, and marks the suspended manager as down.
        eventually(
            lambda: any(
                node["name"] == stuck and node["status"] == "down" for node in nodes(cluster)
            ),
            FAILED_OVER_S,
            "the suspended manager is down",
        )
    finally:
        os.kill(pid, signal.SIGCONT)
    assert {task["id"]: task["pid"] for task in cluster.running()} == before


def nodes(cluster: LocalCluster) -> list[dict[str, Any]]:
    """Return the nodes, or [] while there is no leader."""
    with contextlib.suppress(ClientError):
        return cluster.nodes()
    return []


def test_requests_continue_without_managers_and_cluster_recovers(
    cluster: LocalCluster,
) -> None:
    before = {task["id"]: task["pid"] for task in cluster.running()}
    targets = addresses(cluster)
    cluster.kill("m1", "m2", "m3")
    for address in targets * 10:
        assert get(address)[0] == 200
    cluster.start("m1", "m2", "m3")
    eventually(cluster.has_leader, FAILED_OVER_S, "a leader")

    def same_again() -> bool:
        return {task["id"]: task["pid"] for task in cluster.running()} == before

    eventually(same_again, FAILED_OVER_S, "every task has its original PID")


def test_lost_worker_is_replaced_and_returns_without_old_tasks(cluster: LocalCluster) -> None:
    lost = next(task for task in cluster.running())
    node = str(lost["node"])
    node_pids = [
        int(task["pid"])
        for service in ("web", "timecheck")
        for task in cluster.running(service)
        if task["node"] == node
    ]
    cluster.kill(node)
    for pid in node_pids:
        kill_pid(pid)

    def is_rescheduled() -> bool:
        now = cluster.running()
        return len(now) == 3 and all(task["node"] != node for task in now)

    eventually(is_rescheduled, NODE_LOST_S, "the tasks are rescheduled")
    cluster.start(node)
    eventually(
        lambda: next(n for n in cluster.nodes() if n["name"] == node)["status"] == "ready",
        FAILED_OVER_S,
        "the worker is back",
    )
    running_ids = {
        task["id"] for task in cluster.rows("node", "ps", node) if task["state"] == "running"
    }
    assert lost["id"] not in running_ids
    assert not any(is_alive(pid) for pid in node_pids)


def test_restarted_agent_adopts_tasks_and_reports_exits(cluster: LocalCluster) -> None:
    first, second = cluster.running()[:2]
    agent = f"{first['node']}.agent"
    cluster.kill(agent)
    kill_pid(int(first["pid"]))
    cluster.start(agent)

    def is_exit_reported() -> bool:
        old = next(task for task in cluster.tasks() if task["id"] == first["id"])
        return bool(old["state"] == "failed" and old["exit_code"] == 137)

    eventually(is_exit_reported, REPLACED_S, "the exit is reported")
    eventually(lambda: len(cluster.running()) == 3, REPLACED_S, "replaced")
    same = next(task for task in cluster.running() if task["id"] == second["id"])
    assert same["pid"] == second["pid"]


def test_killed_agent_leaves_tasks_running(cluster: LocalCluster) -> None:
    task = cluster.running()[0]
    agent = f"{task['node']}.agent"
    cluster.kill(agent)
    assert is_alive(int(task["pid"]))
    cluster.start(agent)
    eventually(lambda: all(n["status"] == "ready" for n in cluster.nodes()), FAILED_OVER_S, "back")
    assert task["pid"] in {now["pid"] for now in cluster.running()}


def is_port_closed(address: str) -> bool:
    """Return whether connections to the address are refused."""
    try:
        get(address)
    except ConnectionRefusedError:
        return True
    except OSError:
        pass
    return False


def test_killed_netproxy_recovers_while_other_nodes_keep_serving(
    cluster: LocalCluster,
) -> None:
    node = cluster.workers()[0]
    other_addresses = [str(worker["address"]) for worker in cluster.workers()[1:]]
    cluster.kill(f"{node['name']}.netproxy")
    # The relay workers exit shortly afterward, closing their connections.
    eventually(
        lambda: is_port_closed(str(node["address"])),
        SERVED_AGAIN_S,
        "the relay workers have exited",
    )
    for address in other_addresses * 5:
        assert get(address)[0] == 200
    cluster.start(f"{node['name']}.netproxy")

    def serves() -> bool:
        try:
            return get(str(node["address"]))[0] == 200
        except OSError:
            return False

    eventually(serves, SERVED_AGAIN_S, "the published port responds")


@pytest.mark.parametrize(
    ("text", "line", "says"),
    [
        ("services:\n  a: [\n", 2, ""),
        ("services:\n  a:\n    command: sleep 1\n    comand: x\n", 4, "comand"),
        (
            "services:\n  a:\n    command: sleep 1\n    deploy:\n      replicas: many\n",
            5,
            "replicas",
        ),
        ("services:\n  a:\n    command: sleep 1\n    ports: ['70000:80']\n", 4, "70000"),
        (
            "services:\n  a: {command: sleep 1, ports: ['81:80']}\n"
            "  b: {command: sleep 1, ports: ['81:80']}\n",
            3,
            "81",
        ),
    ],
)
def test_invalid_stack_file_is_rejected_atomically(
    cluster: LocalCluster, tmp_path: Path, text: str, line: int, says: str
) -> None:
    before = [view.service.id for view in cluster.sdk.services.list()]
    file = tmp_path / "bad.yaml"
    file.write_text(text)
    result = cluster.run("stack", "deploy", "-f", str(file), "bad")
    assert result.returncode != 0
    errors = [line for line in result.stderr.splitlines() if line.strip()]
    assert len(errors) == 1, result.stderr
    assert f"bad.yaml:{line}" in errors[0]
    assert says in errors[0]
    assert [view.service.id for view in cluster.sdk.services.list()] == before


def test_sigterm_to_a_daemon_leaves_its_tasks_running(cluster: LocalCluster) -> None:
    pids = {int(task["pid"]) for task in cluster.running()}
    for name in ("w1.agent", "w1.netproxy", "m1"):
        cluster.skep("local", "stop", name)
    assert all(is_alive(pid) for pid in pids)
    cluster.skep("local", "start", "m1", "w1.agent", "w1.netproxy")
    eventually(cluster.has_leader, FAILED_OVER_S, "a leader")


def test_the_sdk_example_runs(cluster: LocalCluster) -> None:
    control = [str(row["address"]) for row in cluster.processes() if row["name"].startswith("m")]
    result = subprocess.run(
        [sys.executable, str(ROOT / "examples" / "sdk.py"), *control],
        capture_output=True,
        text=True,
        timeout=120,
        check=False,
        env={**os.environ, "SKEP_IDENTITY": cluster.identity},
    )
    assert result.returncode == 0, result.stderr
    assert "scaled to 3/3" in result.stdout
    assert result.stdout.endswith("removed\n")
    assert "sdk-example" not in {row["name"] for row in cluster.rows("service", "ls")}


def test_invalid_api_request_reports_field(cluster: LocalCluster) -> None:
    control = next(str(row["address"]) for row in cluster.processes() if row["name"] == "m1")
    task = TaskSpec(run=RunSpec(args=("true",)))
    request = protobuf_convert.to_wire(
        CreateServiceRequest(
            request_id="e2e-bad-input", spec=ServiceSpec(name="no/such", task=task)
        )
    )
    # Connect as a client in any language would, using the three files of an identity.
    key, chain, roots = Credentials(Path(cluster.identity)).tls_material
    host = manager_host(read_identity_metadata(Path(cluster.identity)).identity.cluster_id)
    with grpc.secure_channel(
        control,
        grpc.ssl_channel_credentials(roots, key, chain),
        options=[("grpc.ssl_target_name_override", host)],
    ) as channel:
        create: Any = channel.unary_unary("/skep.v1.Control/CreateService")
        with pytest.raises(grpc.RpcError) as caught:
            create(request.SerializeToString(), timeout=10)
    assert caught.value.code() is grpc.StatusCode.INVALID_ARGUMENT
    assert str(caught.value.details()).startswith("spec.name:")


def test_down_leaves_nothing(tmp_path: Path) -> None:
    with local_cluster(tmp_path, "--managers", "1", "--workers", "1") as cluster:
        pids = [int(row["pid"]) for row in cluster.processes()]
        pids += [int(task["pid"]) for task in cluster.running()]
        assert all(is_alive(pid) for pid in pids)
        cluster.skep("local", "down", within_s=60.0)
        assert not any(is_alive(pid) for pid in pids)
    left = _processes_mentioning(str(tmp_path))
    assert left == []
    assert not list(tmp_path.rglob("*.sock"))
    assert str(tmp_path) not in Path("/proc/self/mountinfo").read_text()


def _processes_mentioning(text: str) -> list[str]:
    commands = []
    for directory in Path("/proc").glob("[0-9]*"):
        try:
            command = directory.joinpath("cmdline").read_bytes().replace(b"\0", b" ").decode()
            environ = directory.joinpath("environ").read_bytes().decode(errors="replace")
        except (FileNotFoundError, ProcessLookupError, PermissionError):
            continue
        if text in command or text in environ:
            commands.append(command)
    return commands
