"""Configs, secrets and registry credentials survive a leader failure, and secrets are never
exposed.
"""

from __future__ import annotations

import base64
import gzip
import json
import subprocess
import sys
import urllib.request
from collections.abc import Iterator
from itertools import starmap
from pathlib import Path

import pytest

from skep.client import sync
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, TaskSpec
from skep.domain.spec.storage import ConfigSpec, FileReference
from tests.support.local_cluster import ROOT, LocalCluster, contents, eventually, local_cluster

HIDDEN = "xyzzy-swordfish-of-the-e2e-test"
FORMS = (HIDDEN.encode(), base64.b64encode(HIDDEN.encode()), HIDDEN.encode().hex().encode())
NOTICED_S = 20.0


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    home = tmp_path_factory.mktemp("files")
    with local_cluster(home, "--workers", "1", stack=None) as started:
        yield started


@pytest.fixture
def sdk(cluster: LocalCluster) -> Iterator[sync.Cluster]:
    rows = [row for row in cluster.processes() if row["kind"] == "manager"]
    with sync.connect(
        [str(row["address"]) for row in rows], identity=cluster.identity
    ) as connection:
        yield connection


def spec_using(name: str, config: str, secret: str) -> ServiceSpec:
    """Return a service with no replicas, which still keeps its config and secret in use."""
    run = RunSpec(
        image="app",
        command=("serve",),
        configs=(FileReference(name=config, target="/etc/app.conf"),),
        secrets=(FileReference(name=secret),),
    )
    return ServiceSpec(name=name, task=TaskSpec(run=run, engine=DOCKER), replicas=0)


def run_with_stdin(cluster: LocalCluster, data: bytes, *words: str) -> str:
    """Run `skep` with `data` on stdin, and return its combined output."""
    result = subprocess.run(
        [sys.executable, "-m", "skep.cli.main", *words],
        env=cluster.environ,
        cwd=ROOT,
        input=data,
        capture_output=True,
        timeout=60.0,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    return result.stdout.decode() + result.stderr.decode()


def test_config_and_secret_lifecycle_survives_leader_failure(
    cluster: LocalCluster, sdk: sync.Cluster, tmp_path: Path
) -> None:
    big = tmp_path / "big"
    big.write_bytes(bytes(range(256)) * 4000)
    id_ = cluster.skep("config", "create", "--label", "a=b", "conf", str(big)).strip()
    run_with_stdin(cluster, HIDDEN.encode(), "secret", "create", "key", "-")
    service = sdk.services.create(spec_using("web", "conf", "key"))
    assert [use.id for use in service.spec.task.run.configs] == [id_]

    leader = cluster.leader()
    cluster.kill(leader)
    try:
        eventually(
            lambda: cluster.leader() not in ("", leader), NOTICED_S, "a new leader is elected"
        )
        assert [row["name"] for row in cluster.rows("config", "ls")] == ["conf"]
        view = sdk.configs.get("conf")
        assert (view.config.id, view.services) == (id_, ("web",))
        assert view.config.spec.data == big.read_bytes()
        for kind, name in (("config", "conf"), ("secret", "key")):
            result = cluster.run(kind, "rm", name)
            assert result.returncode == 5, result
            assert f"{kind} '{name}' is used by service web" in result.stderr
    finally:
        cluster.start(leader)

    sdk.services.remove("web")
    assert cluster.skep("config", "rm", "conf") == "conf\n"
    assert cluster.skep("secret", "rm", "key") == "key\n"
    assert cluster.run("config", "inspect", "conf").returncode == 1
    eventually(lambda: len(sdk.nodes.list(allow_stale=True)) == 4, NOTICED_S)


def test_secrets_are_never_exposed(cluster: LocalCluster, sdk: sync.Cluster) -> None:
    """This covers CLI output, events, the raw watch, metrics and all of the cluster's logs."""
    start_version = sdk.info().version
    cli_output = run_with_stdin(cluster, HIDDEN.encode(), "secret", "create", "hidden", "-")
    login = ("registry", "login", "-u", "me", "--password-stdin", "reg.example.com")
    cli_output += run_with_stdin(cluster, HIDDEN.encode(), *login)
    sdk.services.create(spec_using("user", _config(sdk), "hidden"))
    for words in (
        ("secret", "inspect", "hidden"),
        ("secret", "inspect", "--pretty", "hidden"),
        ("secret", "ls", "--format", "yaml"),
        ("registry", "ls", "--format", "json"),
        ("service", "inspect", "user"),
        ("history", "user", "--format", "json"),
        ("events", "--since", str(start_version), "--until", str(sdk.info().version)),
    ):
        cli_output += cluster.skep(*words)
    for words in (
        ("secret", "create", "hidden", "/etc/hostname"),
        ("secret", "rm", "hidden"),
        ("registry", "logout", "nosuch.io"),
    ):
        result = cluster.run(*words)
        assert result.returncode != 0
        cli_output += result.stdout + result.stderr
    watched = cluster.skep(
        *("events", "--format", "objects", "--since", str(start_version)),
        *("--until", str(sdk.info().version)),
    )
    lines = [json.loads(line) for line in watched.splitlines()]
    [output] = [line["object"] for line in lines if line.get("kind") == "secret"]
    assert (output["name"], "data" in output) == ("hidden", False)
    sdk.services.remove("user")

    metrics = b""
    for row in cluster.processes():
        if row["metrics"]:
            with urllib.request.urlopen(
                f"http://{row['metrics']}/metrics", timeout=5.0
            ) as response:
                metrics += response.read()
    logs = b"".join(Path(str(row["log"])).read_bytes() for row in cluster.processes())
    assert b"skep_" in metrics
    assert logs
    out = cli_output.encode() + watched.encode() + metrics + logs
    assert not [form for form in FORMS if form in out]
    # The Raft log contains the secret, but encrypted.
    files = b"".join(starmap(_unpacked, contents(cluster.home).items()))
    assert not [form for form in FORMS if form in files]


def _config(sdk: sync.Cluster) -> str:
    return sdk.configs.create(ConfigSpec(name="plain", data=b"plain")).config.name


def _unpacked(path: Path, data: bytes) -> bytes:
    return gzip.decompress(data) if path.suffix == ".gz" else data
