"""Secrets in variables and from commands, in a real cluster with containers and processes."""

from __future__ import annotations

import json
import subprocess
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from skep.worker.engine.adapters.secret_store import PARENTS
from tests.support.dockerd import BUSYBOX, dockerd
from tests.support.imageshop import cluster_on
from tests.support.local_cluster import LocalCluster, eventually

WITHIN_S = 90.0
CANARY = "canary-7f3a9c"
AWKWARD = CANARY + ' {{.Task.ID}} {{secret "x"}} $HOME `id` \'a\' "b" \\n é\nsecond@/line\n'
REFERENCE = '{{secret "db"}}'
ENGINES = {"docker": {"image": BUSYBOX}, "process": {"x-engine": "process"}}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home, size = tmp_path_factory.mktemp("skep"), ("--managers", "1", "--workers", "1")
    with dockerd() as engine, cluster_on({"w1": engine}, home / "home", *size) as cluster:
        node_ids = [node["id"] for node in cluster.nodes()]
        yield cluster
    assert not [path for id_ in node_ids for path in list_stores(id_)]


def list_stores(node_id: str) -> list[Path]:
    return [path for parent in PARENTS for path in parent.glob(f"skep-secrets-{node_id}")]


def write_stack(directory: Path, name: str, secret: dict[str, Any], **web: Any) -> str:
    service = {
        "command": ["sleep", "1000"],
        "environment": {"PASSWORD": REFERENCE},
        "stop_signal": "SIGKILL",
        "deploy": {"update_config": {"monitor": "1s"}},
    }
    values = {"name": name, "services": {"web": service | web}, "secrets": {"db": secret}}
    (path := directory / "compose.yaml").write_text(json.dumps(values))
    return str(path)


def read_variable(cluster: LocalCluster, stack: str, name: str = "PASSWORD") -> str:
    return cluster.skep("exec", f"{stack}_web.1", "sh", "-c", f'printf %s "${name}"')


def check_hidden(cluster: LocalCluster, stack: str, directory: Path) -> None:
    """Check that the canary is in no output, log, support bundle or file of the cluster."""
    service, bundle = f"{stack}_web", directory / "bundle.tar.gz"
    inspected = cluster.skep("service", "inspect", service)
    assert "{{secret" in inspected
    tasks = cluster.skep("service", "ps", service, "--no-trunc", "--format", "json")
    assert CANARY not in inspected + tasks + cluster.run("why", f"service/{service}").stdout
    cluster.skep("support-bundle", "--output", str(bundle))
    with tarfile.open(bundle) as archive:
        members = filter(None, map(archive.extractfile, archive.getmembers()))
        assert not any(CANARY.encode() in member.read() for member in members)
    search = subprocess.run(("grep", "-rl", CANARY, cluster.home), capture_output=True, check=False)
    assert search.stdout == b""


@pytest.mark.parametrize("engine", ENGINES)
def test_a_secret_reaches_everything_that_runs_in_a_task(
    cluster: LocalCluster, tmp_path: Path, engine: str
) -> None:
    (tmp_path / "db").write_text(AWKWARD)
    is_set = ["sh", "-c", f'test "$${{#PASSWORD}}" -ge {len(AWKWARD)}']
    hook = {
        "command": ["sh", "-c", 'test "$$OWN" = "$$PASSWORD"'],
        "environment": {"OWN": REFERENCE},
    }
    stop = hook | {"command": ["sh", "-c", 'test "$$OWN" = "$$PASSWORD" && echo same-at-stop']}
    path = write_stack(
        tmp_path,
        engine,
        {"file": "db"},
        environment={"PASSWORD": REFERENCE, "URL": 'db://u:{{secret "db" | urlquery}}@db'},
        healthcheck={"test": ["CMD", *is_set], "interval": "1s"},
        pre_start=[{"command": is_set}, hook | {"per_replica": True}],
        post_start=[hook],
        pre_stop=[stop],
        **ENGINES[engine],
    )
    cluster.skep("deploy", "-c", path, within_s=WITHIN_S)
    assert read_variable(cluster, engine) == AWKWARD
    assert read_variable(cluster, engine, "URL").endswith("%0Asecond%40%2Fline%0A@db")
    run = ("run", "--rm", "-e", f"COPY={REFERENCE}", f"service/{engine}_web")
    assert cluster.skep(*run, "sh", "-c", 'printf %s "$PASSWORD$COPY"') == AWKWARD * 2
    assert cluster.run("exec", f"{engine}_web.1", "ls", "/run/secrets/db").returncode
    assert "web" in cluster.run("secret", "rm", f"{engine}_db").stderr
    check_hidden(cluster, engine, tmp_path)

    [task] = cluster.running(f"{engine}_web")
    cluster.kill("w1.agent")
    cluster.start("w1.agent")
    eventually(lambda: not cluster.run("exec", f"{engine}_web.1", "true").returncode, WITHIN_S)
    assert read_variable(cluster, engine) == AWKWARD

    (tmp_path / "db").write_bytes(CANARY.encode() + b"\0")
    rejected = cluster.run("deploy", "-c", path)
    assert "variable PASSWORD, because it contains a NUL byte" in rejected.stderr
    assert CANARY not in rejected.stderr + rejected.stdout
    assert [row["id"] for row in cluster.running(f"{engine}_web")] == [task["id"]]

    (tmp_path / "db").write_text(AWKWARD + "rotated")
    difference = cluster.run("plan", "--run-commands", "--diff", "-f", path).stdout
    assert ("secrets.db (variable)" in difference, CANARY in difference) == (True, False)
    cluster.skep("deploy", "-c", path, within_s=WITHIN_S)
    assert read_variable(cluster, engine) == AWKWARD + "rotated"
    assert "same-at-stop" in cluster.skep("logs", f"service/{engine}_web")
    cluster.skep("rollback", "-p", engine, within_s=WITHIN_S)
    assert read_variable(cluster, engine) == AWKWARD
    cluster.skep("stack", "rm", engine, within_s=WITHIN_S)
    eventually(lambda: not any(list_stores(node["id"]) for node in cluster.nodes()), WITHIN_S)


@pytest.mark.parametrize("engine", ENGINES)
def test_a_check_that_prints_the_secret_does_not_put_it_in_errors(
    cluster: LocalCluster, tmp_path: Path, engine: str
) -> None:
    check = {"test": "echo wrong password $$PASSWORD; false", "interval": "200ms", "retries": 1}
    name = f"sick{engine}"
    path = write_stack(tmp_path, name, {"content": CANARY}, healthcheck=check, **ENGINES[engine])
    cluster.sdk.stacks.deploy_file(path)

    def list_errors() -> str:
        return " ".join(str(task["error"]) for task in cluster.tasks(f"{name}_web"))

    eventually(lambda: "wrong password" in list_errors(), WITHIN_S / 3)
    assert "wrong password [skep:redacted]" in list_errors()
    check_hidden(cluster, name, tmp_path)
    cluster.skep("stack", "rm", name, within_s=WITHIN_S)


@pytest.mark.parametrize("engine", ENGINES)
def test_errors_quote_logs_without_secrets(
    cluster: LocalCluster, tmp_path: Path, engine: str
) -> None:
    name, script = f"loud{engine}", "echo cannot log in with $$PASSWORD; exit 1"
    (tmp_path / "db").write_text(CANARY)
    cluster.skep("secret", "create", name, str(tmp_path / "db"))
    secret = {"external": True, "name": name}
    cluster.skep("deploy", "-c", write_stack(tmp_path, name, secret, **ENGINES[engine]))
    path = write_stack(tmp_path, name, secret, command=["sh", "-c", script], **ENGINES[engine])
    for command in (("deploy", "-c", path), ("service", "wait", f"{name}_web")):
        result = cluster.run(*command, within_s=WITHIN_S)
        assert "    cannot log in with [skep:redacted]" in result.stderr
        assert CANARY not in result.stdout + result.stderr
    cluster.skep("stack", "rm", name, within_s=WITHIN_S)


def test_a_failed_hook_is_recorded_without_secrets(cluster: LocalCluster, tmp_path: Path) -> None:
    hooks = [{"command": ["sh", "-c", "echo denied $$PASSWORD; exit 1"]}]
    cluster.skep("deploy", "-c", write_stack(tmp_path, "hook", {"content": CANARY}, image=BUSYBOX))
    path = write_stack(tmp_path, "hook", {"content": CANARY}, image=BUSYBOX, post_start=hooks)
    result = cluster.run("deploy", "-c", path, within_s=WITHIN_S)
    assert "denied [skep:redacted]" in result.stderr
    assert CANARY not in result.stdout + result.stderr
    search = ("grep", "-rlE", f"code 1: denied {CANARY}", cluster.home)
    assert subprocess.run(search, capture_output=True, check=False).stdout == b""
    cluster.skep("stack", "rm", "hook", within_s=WITHIN_S)


def test_a_config_that_includes_a_secret_variable_stays_in_memory(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    path = write_stack(
        tmp_path, "both", {"content": CANARY}, image=BUSYBOX, secrets=["db"], configs=["conf"]
    )
    config = {"content": 'password={{env "PASSWORD"}}', "template_driver": "golang"}
    values = json.loads(Path(path).read_text()) | {"configs": {"conf": config}}
    Path(path).write_text(json.dumps(values))
    cluster.skep("deploy", "-c", path, within_s=WITHIN_S)
    files = cluster.skep("exec", "both_web.1", "cat", "/conf", "/run/secrets/db")
    assert files == f"password={CANARY}{CANARY}"
    check_hidden(cluster, "both", tmp_path)
    cluster.skep("stack", "rm", "both", within_s=WITHIN_S)


def test_a_service_uses_a_secret_by_its_name(cluster: LocalCluster, tmp_path: Path) -> None:
    for name in ("one", "two"):
        (tmp_path / name).write_text(f"{CANARY}-{name}")
        cluster.skep("secret", "create", name, str(tmp_path / name))
    flags = ("--name", "solo_web", "--stop-signal", "SIGKILL", "--env", 'PASSWORD={{secret "one"}}')
    cluster.skep("service", "create", *flags, BUSYBOX, "sleep", "1000", within_s=WITHIN_S)
    assert read_variable(cluster, "solo") == f"{CANARY}-one"
    change = ("--env-add", 'PASSWORD={{secret "two"}}')
    cluster.skep("service", "update", *change, "solo_web", within_s=WITHIN_S)
    assert read_variable(cluster, "solo") == f"{CANARY}-two"
    assert cluster.run("secret", "rm", "two").returncode
    cluster.skep("secret", "rm", "one")
    cluster.skep("service", "rm", "solo_web", within_s=WITHIN_S)


def test_a_command_runs_once_for_each_deploy(cluster: LocalCluster, tmp_path: Path) -> None:
    path = write_stack(tmp_path, "cmd", {"x-command": "echo >>runs; cat db"}, image=BUSYBOX)
    (tmp_path / "db").write_text(f"{CANARY}\n")

    def count_runs() -> int:
        return len((tmp_path / "runs").read_text())

    cluster.skep("deploy", "-c", path, within_s=WITHIN_S)
    assert (read_variable(cluster, "cmd"), count_runs()) == (CANARY, 1)
    assert "not compared: secret db" in cluster.run("plan", "-f", path).stderr
    cluster.skep("plan", "--run-commands", "-f", path)
    assert not cluster.sdk.stacks.deploy_file(path).updated
    assert count_runs() == 3
    assert "echo >>runs" in cluster.skep("stack", "config", "-c", path)
    cluster.skep("stack", "config", "--quiet", "-c", path)
    cluster.skep("ps", "-f", path)
    assert "does not run for previews" in cluster.run("deploy", "-c", path, "--preview", "a").stderr
    assert count_runs() == 3
    run = cluster.run("run", "-f", path, "--rm", "web", "true")
    assert (run.returncode, count_runs()) == (0, 4), run.stderr
    # As for a deploy, the warnings about the file are printed.
    assert all(str(path) in line for line in run.stderr.splitlines() if "warning" in line)

    (tmp_path / "db").write_text("\n")
    assert "printed nothing" in cluster.run("deploy", "-c", path).stderr
    assert read_variable(cluster, "cmd") == CANARY
    cluster.skep("down", "-f", path, within_s=WITHIN_S)
    assert count_runs() == 5
