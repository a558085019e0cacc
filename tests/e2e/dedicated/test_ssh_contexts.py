"""Contexts that reach three managers through a real sshd, with an account that has no shell."""

from __future__ import annotations

import contextlib
import json
import os
import pty
import re
import select
import signal
import subprocess
import urllib.request
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.local_cluster import eventually
from tests.support.netns import Host, needs_namespaces
from tests.support.ssh_site import HOSTS, Laptop, Site, create_network, run_site, use_laptop

pytestmark = needs_namespaces()

TICKER = ("sh", "-c", "i=0; while sleep 0.1; do echo tick $((i+=1)); done")
WEB = ("python3", "-m", "http.server", "--bind", "{{.Task.Address}}", "8080")


@pytest.fixture(scope="module")
def network() -> Iterator[tuple[Host, Host]]:
    with create_network() as hosts:
        yield hosts


@pytest.fixture(scope="module")
def site(network: tuple[Host, Host], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with run_site(tmp_path_factory.mktemp("site"), network[0], managers=3) as site:
        site.cluster.skep("service", "create", "--name", "ticker", "--", *TICKER)
        site.cluster.skep("service", "create", "--name", "web", "-p", "8080", "--", *WEB)
        yield site


@pytest.fixture(params=["shared", "unshared"])
def laptop(
    site: Site, network: tuple[Host, Host], request: pytest.FixtureRequest
) -> Iterator[Laptop]:
    with use_laptop(site, network[1], is_shared=request.param == "shared") as laptop:
        laptop.import_context(site, site.addresses)
        yield laptop
    site.servers.heal()
    site.authorize()


shared_only = pytest.mark.parametrize("laptop", ["shared"], indirect=True)


@contextlib.contextmanager
def running(laptop: Laptop, *words: str) -> Iterator[subprocess.Popen[str]]:
    with laptop.start(*words) as process:
        try:
            yield process
        finally:
            process.kill()


def read_line(process: subprocess.Popen[str]) -> str:
    assert process.stdout is not None
    assert process.stderr is not None
    line: str = process.stdout.readline()
    assert line, process.stderr.read()
    return line


def list_addresses(laptop: Laptop) -> list[str]:
    return list(json.loads(laptop.skep("context", "show", "--format", "json"))["managers"])


def test_commands_work_through_every_manager(site: Site, laptop: Laptop, tmp_path: Path) -> None:
    laptop.environ["SKEP_IDENTITY"] = site.cluster.identity
    direct = ("--managers-address", site.control_addresses[0])
    with running(laptop, "node", "ls", *direct) as unreachable:
        for address in site.addresses:
            words = ("exec", "--managers-address", address, "-i", "ticker", "cat")
            with running(laptop, *words) as process:
                assert process.communicate("from stdin")[0] == "from stdin"
        laptop.skep("support-bundle", "--output", str(tmp_path / "bundle.tar.gz"))
        assert "Connection refused" in unreachable.communicate()[1]


def test_web_ui_and_forwarded_port_survive_ssh(site: Site, laptop: Laptop) -> None:
    def fetch(url: str, body: object = None, key: str = "") -> bytes:
        headers = {"Origin": base, "Authorization": f"Bearer {key}"}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(url, data, headers)
        return laptop.host.call(lambda: bytes(urllib.request.urlopen(request, timeout=30).read()))

    with (
        running(laptop, "ui", "--no-browser") as ui,
        running(laptop, "port-forward", "web", "18080:8080") as forward,
    ):
        base, _, token = read_line(ui).strip().partition("/#login=")
        key = json.loads(fetch(f"{base}/login", {"token": token}))["key"]
        read_line(forward)
        for _ in range(2):
            assert b"ada" in fetch(f"{base}/ask/users", key=key)
            assert fetch("http://127.0.0.1:18080/")
            laptop.kill_ssh()


@shared_only
def test_concurrent_and_later_commands_share_one_login(site: Site, laptop: Laptop) -> None:
    before = site.count_connections()
    assert "ticker" not in laptop.skep("__complete", "--", "service", "logs", "")
    assert site.count_connections() == before
    for process in [laptop.start("service", "ls") for _ in range(4)]:
        assert "ticker" in process.communicate()[0]
    assert site.count_connections() == before + 1
    # The fast path needs neither ssh nor gRPC.
    (laptop.directory / "ssh").write_text("#!/bin/sh\nexit 1\n")
    laptop.environ["PYTHONPROFILEIMPORTTIME"] = "1"
    output, imports = laptop.start("service", "ls").communicate()
    assert "ticker" in output
    assert "pycurl" in imports
    assert "grpc" not in imports


@pytest.mark.parametrize("laptop", ["unshared"], indirect=True)
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGKILL])
def test_unshared_ssh_exits_with_the_command(laptop: Laptop, number: int) -> None:
    with running(laptop, "service", "logs", "-f", "ticker") as process:
        read_line(process)
        assert laptop.list_ssh_processes()
        process.send_signal(number)
        process.communicate()
    eventually(lambda: not laptop.list_ssh_processes(), 10)


@pytest.mark.long
def test_unresponsive_server_is_moved_to_the_end(site: Site, laptop: Laptop) -> None:
    with running(laptop, "service", "logs", "-f", "--tail", "1", "ticker") as process:
        first = int(read_line(process).split()[-1])
        site.servers.drop(f"ip daddr {HOSTS[0]}")
        assert "ticker" in laptop.skep("service", "ls")
        assert list_addresses(laptop) == [*site.addresses[1:], site.addresses[0]]
        ticks = [int(read_line(process).split()[-1]) for _ in range(100)]
    assert ticks == list(range(first + 1, first + 101))


def test_only_tunnel_is_reopened(site: Site, laptop: Laptop) -> None:
    laptop.import_context(site, site.addresses[:1])
    with running(laptop, "service", "logs", "-f", "--tail", "1", "ticker") as process:
        read_line(process)
        before = site.count_connections()
        laptop.kill_ssh()
        eventually(lambda: site.count_connections() > before, 30, "a new login")
        for _ in range(20):
            read_line(process)
    # After sleep, a NAT gateway has forgotten the connection.
    port = re.findall(r"Accepted .* port (\d+)", (site.directory / "sshd.log").read_text())[-1]
    site.servers.drop(f"tcp sport {port}")
    before = site.count_connections()
    for process in [laptop.start("service", "ls") for _ in range(2)]:
        assert "ticker" in process.communicate()[0]
    assert site.count_connections() == before + (1 if laptop.is_shared else 2)


def test_server_without_a_manager_is_skipped(site: Site, laptop: Laptop) -> None:
    site.authorize("restrict,port-forwarding")
    worker = f"ssh://root@{HOSTS[0]}"
    laptop.import_context(site, (worker, site.addresses[1]))
    assert "ticker" in laptop.skep("service", "ls")
    assert list_addresses(laptop) == [site.addresses[1], worker]


def test_settings_for_interactive_logins_do_not_interfere(laptop: Laptop) -> None:
    with laptop.ssh_config.open("a") as config:
        config.write("RemoteCommand tmux attach\nRequestTTY force\n")
        # Like a port that another session holds, this address cannot be bound.
        config.write("LocalForward 203.0.113.1:5432 127.0.0.1:5432\nExitOnForwardFailure yes\n")
    assert "ticker" in laptop.skep("service", "ls")


@pytest.mark.parametrize(
    ("cause", "message"),
    [
        ("key", "Permission denied (publickey)"),
        ("host key", "REMOTE HOST IDENTIFICATION HAS CHANGED"),
        ("unchecked host key", "REMOTE HOST IDENTIFICATION HAS CHANGED"),
        ("forwarding", "prohibits forwarding"),
        ("no ssh", "ssh not found"),
    ],
)
def test_failure_is_reported_once(site: Site, laptop: Laptop, cause: str, message: str) -> None:
    laptop.import_context(site, site.addresses[:1])
    if cause == "key":
        site.authorize('from="203.0.113.1"')
    elif cause.endswith("host key"):
        with laptop.ssh_config.open("a") as config:
            config.write("" if cause == "host key" else "StrictHostKeyChecking no\n")
        other_key = (site.directory / "key.pub").read_text()
        (laptop.directory / "known_hosts").write_text(f"{HOSTS[0]} {other_key}")
    elif cause == "forwarding":
        site.authorize("restrict")
    else:
        (laptop.directory / "ssh").unlink()
        laptop.environ["PATH"] = str(laptop.directory)
    before = site.count_connections()
    result = laptop.run("service", "ls")
    assert result.returncode != 0
    assert result.stderr.count(message) == 1, result.stderr
    assert site.count_connections() <= before + 1
    if cause == "forwarding":
        site.authorize()
        assert "ticker" in laptop.skep("service", "ls")


@pytest.mark.long
def test_prompts_use_the_terminal_and_suspend_the_deadline(site: Site, laptop: Laptop) -> None:
    site.authorize("restrict,port-forwarding")
    # The first server has no manager, so the call needs another attempt after the slow login.
    laptop.import_context(site, (f"ssh://root@{HOSTS[0]}", site.addresses[1]))
    (laptop.directory / "known_hosts").unlink()
    with laptop.ssh_config.open("a") as config:
        config.write(f"Host {HOSTS[0]}\nProxyJump {HOSTS[1]}\n")
    terminal, device = pty.openpty()

    def confirm(prompt: bytes, delay_s: float) -> None:
        text = b""
        while prompt not in text:
            assert select.select([terminal], [], [], 30)[0], text
            text += os.read(terminal, 4096)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(delay_s)
        os.write(terminal, b"yes\n")

    def attach() -> None:
        os.close(os.open(os.ttyname(device), os.O_RDWR))

    words = ("exec", "-i", "ticker", "cat")
    with laptop.start(*words, stderr=device, start_new_session=True, preexec_fn=attach) as process:
        try:
            confirm(b"(yes/no", 11)
            confirm(b"(yes/no", 0)
            assert process.communicate("from stdin", 30)[0] == "from stdin"
        finally:
            process.kill()
            os.close(terminal)
            os.close(device)


@shared_only
def test_credentials_files_hold_no_login(site: Site, laptop: Laptop, tmp_path: Path) -> None:
    addresses = [f"{site.addresses[0]}&key={laptop.directory}/key"]
    laptop.import_context(site, addresses)
    laptop.skep("user", "create", "bob", "--role", "admin", "--file", str(tmp_path / "bob.skep"))
    laptop.skep("context", "export", "site", "--file", str(tmp_path / "site.skep"))
    for path in tmp_path.glob("*.skep"):
        managers = " ".join(json.loads(path.read_text())["managers"])
        assert "root" not in managers
        assert "key" not in managers
    laptop.skep("context", "import", str(site.credentials), "site")
    assert list_addresses(laptop) == addresses
    result = laptop.run("context", "show", "--format", "docker-host")
    assert "cannot use an ssh:// address" in result.stderr
    assert "run 'skep ui'" in laptop.run("ui", "--link").stderr
