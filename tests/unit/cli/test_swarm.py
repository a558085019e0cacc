"""Tests for `skep import swarm`, against a fake engine that responds like Docker 20.10.24.

`swarm.json` holds the recorded responses, without the fields that the command does not read. The
Swarm had two nodes, and ran a stack of three services plus three standalone services.
"""

from __future__ import annotations

import copy
import json
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import ThreadingUnixStreamServer
from typing import Any
from urllib.parse import urlsplit

import pytest

from tests.support.inprocess.shell import Shell

RECORDED = json.loads(Path(__file__).with_name("swarm.json").read_text())
SHOP = """\
# Stack 'shop', imported from Docker Swarm. To migrate it:
#   docker service scale shop_db=0 shop_web=0
#   docker service update -d --constraint-add node.id==none shop_agent
#   docker service ps -f desired-state=remove shop_db    # repeat until no tasks are listed
#   skep stack deploy -c shop.yaml
# To revert:
#   skep stack rm shop
#   docker service scale shop_db=1 shop_web=2
#   docker service update -d --constraint-rm node.id==none shop_agent
#
# Note:
#   shop_db: data in volume shop_data is stored on srv2, so the service is constrained to that node
"""


class FakeSwarm:
    """A Swarm manager's engine. `secrets` holds file contents by container and path."""

    def __init__(self, host: str) -> None:
        self.host = host
        self.rows = copy.deepcopy(RECORDED)
        self.secrets: dict[str, bytes] = {}
        self.requests: list[str] = []

    def service(self, name: str) -> Any:
        """Return the spec of a service."""
        return next(r["Spec"] for r in self.rows["services"] if r["Spec"]["Name"] == name)

    def respond(self, method: str, path: str, body: Any) -> tuple[int, bytes]:
        """Return the status and body of the response to a request."""
        self.requests.append(f"{method} {path}")
        kind, _, ref = urlsplit(path).path.removeprefix("/v1.41").strip("/").partition("/")
        if method == "GET" and not ref:
            return 200, json.dumps(self.rows[kind]).encode()
        if kind == "networks":
            # The Swarm-scoped object for the "host" network, which lists omit.
            labels = {"com.docker.swarm.predefined": "true"}
            return 200, json.dumps({"Id": ref, "Name": "host", "Labels": labels}).encode()
        ref, _, verb = ref.partition("/")
        if kind == "containers":
            assert body["Cmd"][0] == "cat"
            return 201, json.dumps({"Id": f"{ref[0]}{body['Cmd'][1].replace('/', '+')}"}).encode()
        content = self.secrets.get(ref.replace("+", "/"))
        if verb == "json":
            return 200, json.dumps(
                {"ExitCode": int(content is None), "ProcessConfig": {"tty": False}}
            ).encode()
        return 101, _frame(2, b"a warning") + _frame(1, content or b"")


def _frame(stream: int, data: bytes) -> bytes:
    return bytes((stream, 0, 0, 0)) + len(data).to_bytes(4, "big") + data


@pytest.fixture
def swarm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[FakeSwarm]:
    fake_swarm = FakeSwarm(f"unix://{tmp_path}/d.sock")

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def do_GET(self) -> None:
            size = int(self.headers.get("Content-Length", 0))
            body = json.loads(self.rfile.read(size) or "null")
            status, data = fake_swarm.respond(self.command, self.path, body)
            self.send_response(status)
            if "/start" in self.path:
                # Docker ends a stream by closing the connection.
                self.send_header("Connection", "Upgrade")
                self.send_header("Upgrade", "tcp")
                self.close_connection = True
            else:
                self.send_header("Content-Type", "application/json")
                self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

        do_POST = do_GET  # noqa: N815

        def log_message(self, *_: object) -> None:
            """Suppress request logging."""

    monkeypatch.setenv("DOCKER_HOST", fake_swarm.host)
    with ThreadingUnixStreamServer(f"{tmp_path}/d.sock", Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield fake_swarm
        server.shutdown()
        thread.join()


def test_dry_run_writes_nothing_and_reports_the_differences(shell: Shell, swarm: FakeSwarm) -> None:
    before = set(shell.directory.iterdir())
    container = swarm.service("cache")["TaskTemplate"]["ContainerSpec"]
    container["Privileges"] = {"CredentialSpec": {"File": "x"}}
    assert shell.skep("import swarm") == 0, shell.err
    assert (
        shell.out
        == """\
FILE           CONTENT
shop.yaml      shop_agent, shop_db, shop_web
cache.yaml     cache
hostnet.yaml   hostnet
once.yaml      once
prepare.sh     network front, config shared.conf, secret shared-key, node labels

not supported by Skep, and omitted:
  cache: TaskTemplate.ContainerSpec.Privileges.CredentialSpec: not supported; it is only \
supported on Windows

note:
  shop_db: data in volume shop_data is stored on srv2, so the service is constrained to that node
  once: this is a job, so deploying it runs it again

networks shared by several stacks, which must be migrated together to stay connected:
  front: shop, cache

registries that may need credentials, which Docker does not expose:
  skep registry login registry.example.com
"""
    )
    assert shell.err == "nothing was written; to write these files, run: skep import swarm DIR\n"
    assert set(shell.directory.iterdir()) == before
    assert {line.split()[0] for line in swarm.requests} == {"GET"}


@pytest.mark.slow
def test_generated_stack_file_matches_the_swarm_services(shell: Shell, swarm: FakeSwarm) -> None:
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0, shell.err
    text = (out / "shop.yaml").read_text()
    assert text.startswith(SHOP)
    (out / "secrets/shop_key").write_text("x")
    assert shell.skep(f"stack config -q -c {out}/shop.yaml") == 0, shell.err
    assert shell.skep(f"stack config --format json -c {out}/shop.yaml") == 0
    config = json.loads(shell.out)
    web = config["services"]["web"]
    assert web["image"] == swarm.service("shop_web")["TaskTemplate"]["ContainerSpec"]["Image"]
    assert web["environment"] == {"GREETING": "hello $$5"}
    assert web["networks"] == {"default": None, "front": {"aliases": ["www"]}}
    assert web["deploy"]["labels"] == {"traefik.enable": "true"}
    assert "platform" not in web
    assert config["services"]["db"]["deploy"]["placement"]["constraints"] == [
        "node.role == manager",
        "node.hostname == srv2",
    ]
    # Skep allocates any subnet that was not configured explicitly.
    assert config["networks"] == {"front": {"external": True}}
    assert (out / "configs/shop_site").read_text() == "listen 80;\n"
    assert shell.skep(f"stack config --format json -c {out}/hostnet.yaml") == 0
    host = json.loads(shell.out)["services"]["hostnet"]
    assert host["network_mode"] == "host"
    assert host["deploy"]["placement"]["constraints"] == ["node.hostname == srv1"]
    assert shell.skep(f"stack config --format json -c {out}/cache.yaml") == 0
    reserved = json.loads(shell.out)["services"]["cache"]["deploy"]["resources"]["reservations"]
    assert reserved["generic_resources"] == [
        {"discrete_resource_spec": {"kind": "gpu", "value": 1}}
    ]


def test_docker_specific_settings_are_translated(shell: Shell, swarm: FakeSwarm) -> None:
    options = {"max-size": "1m", "max-file": "3", "tag": "web"}
    swarm.service("shop_web")["TaskTemplate"]["LogDriver"] = {
        "Name": "json-file",
        "Options": options,
    }
    (volume,) = swarm.service("shop_db")["TaskTemplate"]["ContainerSpec"]["Mounts"]
    volume["VolumeOptions"]["DriverConfig"] = {"Name": "local", "Options": {"size": "1"}}
    swarm.rows["networks"][0]["Options"]["encrypted"] = "yes"
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0
    assert "must be fixed before" not in shell.out
    (out / "secrets/shop_key").write_text("x")
    assert shell.skep(f"stack config --format json -c {out}/shop.yaml") == 0, shell.err
    config = json.loads(shell.out)
    assert config["services"]["web"]["logging"] == {"driver": "json-file", "options": options}
    assert config["volumes"] == {"data": {"driver_opts": {"size": "1"}}}
    assert "--opt=encrypted front" in (out / "prepare.sh").read_text()


def test_shared_resources_are_created_by_the_prepare_script(shell: Shell, swarm: FakeSwarm) -> None:
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0
    commands = (out / "prepare.sh").read_text().split("\n\n")[1].splitlines()
    assert commands == [
        "skep network inspect front >/dev/null 2>&1 || "
        "skep network create --subnet=10.20.0.0/24 --gateway=10.20.0.1 --attachable front "
        "|| failed 'network front'",
        "skep config inspect shared.conf >/dev/null 2>&1 || "
        "skep config create shared.conf configs/shared.conf || failed 'config shared.conf'",
        "skep secret inspect shared-key >/dev/null 2>&1 || "
        "skep secret create shared-key secrets/shared-key || failed 'secret shared-key'",
        "skep node update --label-add=disk=ssd --label-add=skep.service-ports=6379,8080 srv1 || "
        "failed 'node labels for srv1'",
        "skep node update --label-add=skep.service-ports=6379,8080 srv2 || failed 'node labels "
        "for srv2'",
    ]


def test_prepare_script_lists_its_failures_at_the_end(shell: Shell, swarm: FakeSwarm) -> None:
    out, fake_skep = shell.directory / "out", shell.directory / "bin/skep"
    assert shell.skep("import swarm", str(out)) == 0
    fake_skep.parent.mkdir()
    fake_skep.write_text('#!/bin/sh\ncase "$1 $2" in *inspect|"network create") exit 1; esac\n')
    fake_skep.chmod(0o755)
    path = f"{fake_skep.parent}:{os.environ['PATH']}"

    def run() -> subprocess.CompletedProcess[str]:
        command = ("sh", str(out / "prepare.sh"))
        return subprocess.run(
            command, env={"PATH": path}, capture_output=True, text=True, check=False
        )

    result = run()
    assert result.returncode == 1
    assert result.stderr.endswith("run this script again:\n  network front\n")
    fake_skep.write_text("#!/bin/sh\n")
    result = run()
    assert (result.returncode, result.stdout, result.stderr) == (0, "", "")


@pytest.mark.slow
def test_service_without_networks_uses_the_default_network(shell: Shell, swarm: FakeSwarm) -> None:
    """Such a service is created by `docker service create -p 80:80 nginx`."""
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0, shell.err
    assert "networks" not in (out / "once.yaml").read_text()
    assert shell.skep(f"stack deploy -d -c {out}/once.yaml") == 0, shell.err


@pytest.mark.slow
def test_missing_configs_and_secrets_are_reported_before_deploy(
    shell: Shell, swarm: FakeSwarm
) -> None:
    for kind in ("configs", "secrets"):
        swarm.rows[kind] = [row for row in swarm.rows[kind] if "shared" not in row["Spec"]["Name"]]
    assert shell.skep("import swarm") == 0, shell.err
    blockers = shell.out.partition("must be fixed before 'skep stack deploy' accepts the files:\n")[
        2
    ]
    assert (
        "cache.yaml: config shared.conf is not created by the import; create it manually"
        in blockers
    )
    assert (
        "shop.yaml: secret shared-key is not created by the import; create it manually" in blockers
    )


@pytest.mark.slow
def test_secrets_are_copied_only_on_request_and_never_shown(shell: Shell, swarm: FakeSwarm) -> None:
    out = shell.directory / "out"
    swarm.secrets = {"1/run/secrets/key": b"s3cr\0t", "3/run/secrets/db.key": b"elsewhere"}
    assert shell.skep("import swarm --secrets") == 2
    assert shell.skep("import swarm", str(out)) == 0
    assert f"docker exec 000000000000 cat /run/secrets/key >{out}/secrets/shop_key" in shell.out
    assert not any("POST" in line for line in swarm.requests)
    # The first container has no `cat` to print the secret with.
    assert shell.skep("import swarm --secrets", str(out)) == 0
    assert "s3cr" not in shell.out + shell.err
    key = out / "secrets/shop_key"
    assert key.read_bytes() == b"s3cr\0t"
    assert [path.stat().st_mode & 0o777 for path in (key, out / "secrets", out)] == [
        0o600,
        0o700,
        0o700,
    ]
    # The engine on another node cannot be queried.
    manual_command = (
        f"ssh srv2 docker exec 333333333333 cat /run/secrets/db.key >{out}/secrets/shared-key"
    )
    assert manual_command in shell.out
    assert not (out / "secrets/shared-key").exists()


def test_a_repeated_import_keeps_files(shell: Shell, swarm: FakeSwarm) -> None:
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0
    before = {path: path.read_text() for path in out.glob("*.*")}
    # The service was stopped because it now runs on Skep.
    swarm.service("shop_web")["Mode"]["Replicated"]["Replicas"] = 0
    assert shell.skep("import swarm", str(out)) == 0
    assert (
        f"kept {out}/shop.yaml, which differs from the Swarm; use --overwrite to replace it\n"
        in (shell.out)
    )
    assert shell.out.endswith("nothing was written\n")
    assert {path: path.read_text() for path in out.glob("*.*")} == before
    assert shell.skep("import swarm --overwrite", str(out)) == 0
    assert f"wrote {out}/shop.yaml\n" in shell.out
    assert "shop_web=0" in (out / "shop.yaml").read_text()


def test_everything_unsupported_is_listed_at_once(shell: Shell, swarm: FakeSwarm) -> None:
    web = swarm.service("shop_web")["TaskTemplate"]
    web["ContainerSpec"]["Privileges"] = {"CredentialSpec": {"File": "x"}}
    web["ContainerSpec"]["Mounts"] = [
        {"Type": "npipe", "Source": "a", "Target": "/a"},
        {"Type": "tmpfs", "Target": "/b"},
    ]
    web["Placement"]["Constraints"].append("node.colour == red")
    swarm.service("shop_web")["EndpointSpec"]["Ports"][0]["Protocol"] = "sctp"
    swarm.service("once")["TaskTemplate"] = {"Runtime": "plugin", "PluginSpec": {"Name": "x"}}
    swarm.rows["networks"][0]["EnableIPv6"] = True
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0, shell.err
    for line in (
        "shop_web: TaskTemplate.ContainerSpec.Privileges.CredentialSpec",
        "shop_web: TaskTemplate.ContainerSpec.Mounts[0].Type: mount type 'npipe' is not supported",
        "shop_web: EndpointSpec.Ports[0].Protocol: ",
        "service once was skipped: it runs an engine plugin",
        "network front: EnableIPv6: only IPv4 is supported\n",
        "constraints: 'node.colour == red': unknown key",
    ):
        assert line in shell.out
    text = (out / "shop.yaml").read_text()
    assert "target: /b" in text
    assert "target: /a" not in text
    assert "published: 8080" not in text
    assert "#   shop_web: TaskTemplate.ContainerSpec.Mounts[0]" in text


def test_conflicting_and_path_like_names(shell: Shell, swarm: FakeSwarm) -> None:
    swarm.service("cache")["Name"] = "shop"
    swarm.service("hostnet")["Labels"] = {"com.docker.stack.namespace": "../../x"}
    # Clients can put a stack label on a service with any name.
    swarm.service("once")["Labels"] = {"com.docker.stack.namespace": "shop"}
    swarm.rows["configs"][1]["Spec"]["Name"] = "../y"
    swarm.service("shop")["TaskTemplate"]["ContainerSpec"]["Configs"][0]["ConfigName"] = "../y"
    out = shell.directory / "out"
    assert shell.skep("import swarm", str(out)) == 0, shell.err
    assert "service hostnet was skipped: '../../x_hostnet' is not a valid service name" in shell.out
    assert "config '../y': not a valid name in Skep" in shell.out
    assert {path.name for path in out.glob("*.yaml")} == {"shop.yaml", "shop-2.yaml"}
    assert "\n  once:\n" in (out / "shop.yaml").read_text()


def _make_worker(swarm: FakeSwarm) -> None:
    swarm.rows["info"]["Swarm"]["ControlAvailable"] = False


def _make_standalone(swarm: FakeSwarm) -> None:
    swarm.rows["info"] = {"Swarm": {"LocalNodeState": "inactive"}}


def _make_skep(swarm: FakeSwarm) -> None:
    swarm.rows["version"]["Platform"]["Name"] = "Skep"


@pytest.mark.parametrize(
    ("change", "problem"),
    [
        (_make_worker, "is a Swarm worker, not a manager; run this command on a manager "),
        (_make_standalone, "is not part of a Swarm; use --host to specify another engine"),
        (_make_skep, "is a Skep cluster; use --host to specify a Swarm manager"),
    ],
)
def test_engines_other_than_a_swarm_manager_are_rejected(
    shell: Shell, swarm: FakeSwarm, change: Callable[[FakeSwarm], None], problem: str
) -> None:
    change(swarm)
    assert shell.skep("import swarm") == 5
    assert problem in shell.err


def test_invalid_or_unreachable_host(shell: Shell) -> None:
    for host in ("npipe:////x", "tcp://host:port", "unix://", "host"):
        assert shell.skep("import swarm --host", host) == 2
        assert "must be unix:///SOCKET, tcp://HOST:PORT or ssh://USER@HOST" in shell.err
    assert shell.skep("import swarm --host", f"unix://{shell.directory}/none") == 4
    assert "cannot connect to the Docker engine at unix://" in shell.err


FAKE_SSH = """\
import os, select, socket, sys
with open(sys.argv[0] + ".args", "w") as file:
    file.write(" ".join(sys.argv[1:]))
with socket.socket(socket.AF_UNIX) as engine:
    engine.connect(os.environ["DOCKER_HOST"].removeprefix("unix://"))
    targets = {0: engine.fileno(), engine.fileno(): 1}
    while data := os.read(source := select.select(targets, (), ())[0][0], 4096):
        os.write(targets[source], data)
"""


def test_ssh_address_is_tunneled_through_ssh(
    shell: Shell, swarm: FakeSwarm, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(shell.directory))
    line = "import swarm --host ssh://anna@srv1:2222"
    assert shell.skep(line) == 4
    assert "ssh://anna@srv1:2222 (No such file or directory)" in shell.err
    ssh = shell.directory / "ssh"
    ssh.write_text(f"#!{sys.executable}\n{FAKE_SSH}")
    ssh.chmod(0o755)
    assert shell.skep(line, "--secrets", str(shell.directory / "out")) == 0, shell.err
    assert (shell.directory / "out/shop.yaml").exists()
    assert any(call.endswith("/start") for call in swarm.requests)
    arguments = (shell.directory / "ssh.args").read_text()
    assert arguments == "-p 2222 -- anna@srv1 docker system dial-stdio"
