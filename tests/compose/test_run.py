"""`skep run`, `skep cp` and `skep port-forward` with containers, as a deployer."""

from __future__ import annotations

import hashlib
import os
import shlex
from collections.abc import Iterator

import pytest

from tests.compose.cluster import SKEP, Cluster, Project
from tests.support.dockerd import BUSYBOX
from tests.support.local_cluster import eventually

STACK = f"""
services:
  db:
    image: {BUSYBOX}
    command: sh -c 'echo service >/data/index.html; nc -ll -p 90 -e md5sum & exec httpd -f -p 127.0.0.1:80 -h /data'
    environment: {{WORD: hello}}
    secrets: [token]
    volumes: ["data:/data", /anonymous]
    stop_signal: SIGKILL
    deploy: {{placement: {{constraints: [node.role == worker]}}}}
volumes:
  data:
secrets:
  token: {{file: ./token}}
"""  # noqa: E501
AS_DEPLOYER = ("--context", "runner")


@pytest.fixture(scope="module")
def project(cluster: Cluster) -> Iterator[Project]:
    cluster.add_user("runner", "--role", "deployer")
    project = cluster.project("oneoff", {"compose.yaml": STACK, "token": "secret\n"})
    project.skep("deploy", *AS_DEPLOYER, "-p", "oneoff")
    yield project
    project.skep("stack", "rm", "oneoff")


def shell(project: Project, script: str) -> str:
    """Run a script in the project directory, in which `skep COMMAND` acts as the deployer."""
    skep = shlex.join(SKEP)
    prefix = f'skep() {{ c=$1; shift; {skep} "$c" --context runner "$@"; }}; SKEP="{skep}"'
    script = f"{prefix}; cd {project.directory}; {script}"
    return project.machine.run("bash", "-c", script).stdout.decode()


def test_run_has_the_settings_and_volumes_of_its_service(project: Project) -> None:
    shell(project, "skep exec oneoff_db sh -c 'echo kept >/anonymous/file'")
    script = "echo $WORD; cat /run/secrets/token /data/index.html /anonymous/file; exit 5"
    output = shell(project, f"skep run --rm oneoff_db sh -c '{script}' 2>/dev/null; echo $?")
    assert output.split() == ["hello", "secret", "service", "kept", "5"]
    assert shell(project, "skep exec oneoff_db cat /anonymous/file") == "kept\n"
    assert "second writer" in project.skep("run", "oneoff_db", codes=(5,))
    assert "not found" in project.skep("run", "oneoff_db", "no-such-command", codes=(5, 127))


def test_run_pipes_large_input_and_reaches_its_service(project: Project) -> None:
    (project.path / "dump").write_bytes(data := os.urandom(20 << 20))
    digest = hashlib.md5(data).hexdigest()
    assert digest in shell(project, "skep run --rm oneoff_db cat <dump | md5sum")
    assert digest in shell(project, "skep run --rm oneoff_db nc db 90 <dump")


def test_run_ends_although_it_leaves_input_unread(project: Project) -> None:
    for command in ("run --rm", "exec"):
        script = f"yes | skep {command} oneoff_db sh -c 'read line; head -c 3000000 /dev/zero'"
        assert shell(project, f"{script} | wc -c").split()[-1] == "3000000"


def test_run_has_a_terminal(project: Project) -> None:
    inner = 'until [ "$(stty size)" = "31 97" ]; do :; done; tty; read x; echo got $x; exit 4'
    command = f"stty rows 31 cols 97; {shlex.join((*SKEP, 'run', 'oneoff_db', 'sh', '-c', inner))}"
    output = shell(project, f"echo key | script -qec {shlex.quote(command)} /dev/null; echo $?")
    assert "/dev/pts/" in output
    assert output.split()[-3:] == ["got", "key", "4"]


def test_run_is_stopped_when_its_client_is_killed(project: Project) -> None:
    command = "$SKEP run oneoff_db sh -c 'echo $$; exec sleep 601' </dev/null"
    shell(project, f"mkfifo out; {command} >out 2>&1 & grep -qx 1 out; kill -9 $!")

    def is_stopped() -> bool:
        (run,) = (row for row in project.rows("runs") if "601" in str(row["command"]))
        return "client disconnected" in run["message"]

    eventually(is_stopped, 150.0, "the run is stopped")


def test_cp_follows_dockers_path_semantics(project: Project) -> None:
    project.write({"tree/a": "a\n", "tree/sub/b": "b\n", "into/": ""})
    output = shell(
        project,
        """set -e
        skep cp tree oneoff_db:/tmp
        skep cp tree/a oneoff_db:/tmp/renamed
        tar -c tree/sub | skep cp - oneoff_db:/data
        skep exec oneoff_db cat /tmp/tree/sub/b /tmp/renamed /data/tree/sub/b
        skep cp oneoff_db:/tmp/tree/. into
        skep cp oneoff_db:tmp/tree/sub - | tar -t
        skep cp oneoff_db:/missing . || skep cp tree oneoff_db:/tmp/renamed || echo rejected""",
    )
    assert output.count("cluster: n1 (via runner)\n") == 3, output
    output = output.replace("cluster: n1 (via runner)\n", "")
    assert output.split()[:5] == ["b", "a", "b", "sub/", "sub/b"], output
    assert output.split()[-1] == "rejected"
    assert (project.path / "into/sub/b").read_text() == "b\n"


def test_cp_copies_a_link_only_into_a_directory(project: Project) -> None:
    project.write({"links/": ""})
    project.skep("exec", "oneoff_db", "ln", "-s", "/data/index.html", "/tmp/link")
    project.skep("cp", "oneoff_db:/tmp/link", "links")
    assert os.readlink(project.path / "links/link") == "/data/index.html"
    assert "symbolic link" in project.skep("cp", "oneoff_db:/tmp/link", "links/other", codes=(5,))


def test_run_creates_the_host_path_of_a_stopped_service(cluster: Cluster) -> None:
    service = f"{{image: {BUSYBOX}, volumes: ['/srv/oneoff/x:/x'], deploy: {{replicas: 0}}}}"
    project = cluster.project("runpath", {"compose.yaml": f"services:\n  tool: {service}"})
    project.skep("deploy", "-p", "runpath")
    project.skep("run", "--rm", "runpath_tool", "sh", "-c", "echo kept >/x/file")
    assert "kept" in project.skep("run", "--rm", "runpath_tool", "cat", "/x/file")
    project.skep("stack", "rm", "runpath")


def test_cp_without_tar(project: Project) -> None:
    name = shell(project, "skep run -d oneoff_db sleep 602 2>/dev/null").strip()
    project.skep("exec", name, "rm", "/bin/tar")
    project.write({"plain/file": "plain\n"})
    assert "only admins" in shell(project, f"skep cp plain {name}:/tmp")
    project.skep("cp", "plain", f"{name}:/tmp")
    project.skep("cp", f"{name}:/tmp/plain/.", "copy")
    assert (project.path / "copy/file").read_text() == "plain\n"
    project.skep("service", "rm", name)


def test_port_forward_reaches_the_tasks_loopback_address(project: Project) -> None:
    (project.path / "upload").write_bytes(data := os.urandom(8 << 20))
    output = shell(
        project,
        """mkfifo ready; $SKEP port-forward --context runner oneoff_db 18410:80 18411:90 >ready &
        forwarder=$!; read <ready
        for i in $(seq 40); do busybox wget -qO- http://127.0.0.1:18410/ & clients="$clients $!"; done
        wait $clients; busybox nc 127.0.0.1 18411 <upload; kill $forwarder; wait""",  # noqa: E501
    )
    assert output.split() == ["service"] * 40 + [hashlib.md5(data).hexdigest(), "-"]


def test_exec_detaches(project: Project) -> None:
    script = "until [ -e /tmp/go ]; do usleep 50000; done; echo $WORD >/tmp/detached"
    project.skep("exec", "-d", *AS_DEPLOYER, "db", "sh", "-c", script)
    wait = "touch /tmp/go; until [ -s /tmp/detached ]; do usleep 50000; done; cat /tmp/detached"
    assert "hello" in project.skep("exec", "db", "timeout", "30", "sh", "-c", wait)
    assert "not found" in project.skep("exec", "-d", "db", "no-such-command", codes=(5,))


APP = f"""
name: local
services:
  db:
    image: {BUSYBOX}
    command: sh -c 'echo db >/tmp/index.html; exec httpd -f -p 80 -h /tmp'
    healthcheck: {{test: "wget -q -O- 127.0.0.1", interval: 1s}}
    stop_signal: SIGKILL
  web:
    image: {BUSYBOX}
    command: sleep 600
    environment: {{VERSION: v1}}
    volumes: ["media:/media", "./data:/data", "./conf:/conf"]
    depends_on: {{db: {{condition: service_healthy}}}}
    stop_signal: SIGKILL
  tool:
    image: {BUSYBOX}
    volumes: ["./data/certs:/certs"]
    profiles: [tools]
volumes:
  media:
"""


def test_run_uses_the_projects_files(cluster: Cluster) -> None:
    cluster.add_user("author", "--role", "deployer")
    project = cluster.project("local", {"compose.yaml": APP, "conf/a": "a1\n", "dump": "rows"})

    def skep(command: str, *words: str) -> str:
        return project.skep(command, "--context", "author", *words)

    def run(script: str, *flags: str, service: str = "web") -> str:
        return skep("run", "--rm", *flags, service, "sh", "-c", script)

    assert "writes to local:./conf" in run("wget -qO /media/a db && echo $VERSION >/data/a")
    assert "db v1 a1" in run("echo $(cat /media/a /data/a /conf/a)")
    skep("up")
    read = ("exec", "web", "sh", "-c", "echo $VERSION $(cat /media/a /data/a /conf/a)")
    assert "v1 db v1 a1" in skep(*read)

    project.write({"compose.yaml": APP.replace("v1", "v2"), "conf/a": "a2", "conf/new": ""})
    output = run("echo $VERSION $(cat /conf/a /dump)", "-v", "./dump:/dump:ro")
    assert "v2 a1 rows" in output
    assert "local changes to ./conf/a, ./conf/new are left out" in output
    run("echo key >/certs/key", service="tool")
    assert "v1 db v1 a1" in skep(*read)
    assert "key" in skep("exec", "web", "cat", "/data/certs/key")

    skep("down", "--yes")
    assert "--use-local" in project.skep("run", "web", "true", codes=(5,))
    run("wget -qO- db && echo $VERSION >/data/a", "--use-local", "./conf")
    skep("up")
    assert "v2 db v2 a2" in skep(*read)
    project.skep("stack", "rm", "local")


def test_run_writes_to_the_callers_directory_or_fails(cluster: Cluster) -> None:
    files = {"compose.yaml": f"services: {{tool: {{image: {BUSYBOX}}}}}", "out/earlier": ""}
    machines = (*cluster.nodes, cluster.client)
    on_manager, *_, on_client = (cluster.project("dump", files, on=item) for item in machines)
    command = ("run", "--rm", "-v", "./out:/out", "tool", "touch")
    assert "only if an admin starts it on a node" in on_client.skep(*command, "/out/a", codes=(5,))
    # Runs that stay would otherwise be spread over the nodes.
    on_manager.skep("run", "-d", "-v", "./out:/out", "tool", "sleep", "600")
    for name in "bc":
        on_manager.skep(*command, f"/out/{name}")
    assert sorted(os.listdir(on_manager.path / "out")) == ["b", "c", "earlier"]
    on_client.skep("stack", "rm", "dump")
