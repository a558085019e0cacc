"""Follows the README from a laptop, on servers that have nothing but SSH and a firewall."""

from __future__ import annotations

import json
import socket
import subprocess
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from skep import __version__
from tests.pages import text
from tests.pages.laptop import authorize, laptop
from tests.pages.reader import command_of
from tests.pages.tutorial_site import NAME, Site
from tests.support.dockerd import BUSYBOX, dockerd
from tests.support.local_cluster import ROOT, eventually
from tests.support.pebble import pebble
from tests.support.testmachines import (
    ADDRESSES,
    BARE_ADDRESSES,
    HOST_ADDRESS,
    PROGRAM,
    boot_bare,
    clean,
    inside,
    replace_machines,
)

pytestmark = [pytest.mark.timeout(3000), pytest.mark.usefixtures("machines")]

A, B = BARE_ADDRESSES.values()
PACKAGE = ROOT / f"dist/skep_{__version__}_amd64.deb"
WITHIN_S = 120.0
PASSWORD = "correct-horse"
DOCKER, HOST_KEY = ("Install the distribution's Docker?", "y"), ("fingerprint", "yes")
FIREWALL = ("including HTTP and HTTPS", "y")
# The page is written only once the database on the other node has responded.
DOCKERFILE = f"""
FROM {BUSYBOX}
COPY page /page
CMD until nc db 5432 </dev/null; do sleep 1; done; mkdir /www; cp /page /www; exec httpd -f -h /www
"""
COMPOSE = f"""
name: shop
services:
  web:
    build: .
    ports: ["8080:80"]
    x-http: {{host: {NAME}, port: 80, tls: auto}}
    deploy: {{placement: {{constraints: [node.role==worker]}}}}
  db:
    image: postgres:17
    environment: {{POSTGRES_PASSWORD: example}}
    volumes: ["database:/var/lib/postgresql/data"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 2s, start_period: 2m}}
    deploy: {{placement: {{constraints: [node.role==manager]}}}}
volumes: {{database: }}
"""


@pytest.fixture
def bare() -> Iterator[None]:
    boot_bare(*BARE_ADDRESSES)
    yield
    for name in BARE_ADDRESSES:
        subprocess.run((PROGRAM, "off", name), check=True)


def install(server: str, package: str, setup: str = "") -> None:
    """Install a package, and remove the package lists, which new servers do not have."""
    apt = f"apt-get update; apt-get install -y --no-install-recommends {package}"
    script = f"export DEBIAN_FRONTEND=noninteractive; {apt}; rm -r /var/lib/apt/lists/*; {setup}"
    inside(server, "sh", "-ec", script)


def has_program(server: str, name: str) -> bool:
    return bool(inside(server, "sh", "-c", f"command -v {name}", check=False))


def is_open(address: str, port: int) -> bool:
    with socket.socket() as connection:
        connection.settimeout(2)
        return connection.connect_ex((address, port)) == 0


def download(address: str) -> str:
    curl = ("curl", "-sf", "-m", "5", f"http://{address}:8080/page")
    return subprocess.run(curl, capture_output=True, text=True, check=False).stdout


def write_project(directory: Path) -> None:
    for name, content in {"Dockerfile": DOCKERFILE, "compose.yaml": COMPOSE, "page": "one"}.items():
        (directory / name).write_text(content)
    (directory / ".dockerignore").write_text("*\n!page\n")


@pytest.mark.usefixtures("bare")
def test_three_commands_serve_a_project_and_one_more_adds_https(tmp_path: Path) -> None:
    readme = (ROOT / "README.md").read_text().partition("## Install on servers")[2]
    commands = filter(lambda line: line.startswith("skep "), map(command_of, text.steps(readme)))
    init, add, up = (x.replace("203.0.113.10", A).replace("203.0.113.11", B) for x in commands)
    with dockerd() as engine, laptop(tmp_path / "anna", **engine.environ) as anna:
        for name in BARE_ADDRESSES:
            # ufw itself requires Python.
            install(name, "ufw", "ufw allow 22/tcp; ufw --force enable")
            assert not any(has_program(name, program) for program in ("skep", "docker", "pip"))
            authorize(name, anna.public_key)
        write_project(anna.home)
        anna.run(init, HOST_KEY, DOCKER, FIREWALL)
        anna.run(add, HOST_KEY, DOCKER, FIREWALL)
        anna.run(up)
        for address in (A, B):
            eventually(lambda: download(address) == "one", WITHIN_S, address)  # noqa: B023
            assert not any(is_open(address, port) for port in (7410, 7411, 7414, 7418))
        anna.run("skep network doctor")

        with pebble(tmp_path, B, host=HOST_ADDRESS) as authority:
            (root := tmp_path / "root.pem").write_text(authority.root)
            flags = f"--certificates {authority.directory} --ca-file {authority.own_root}"
            anna.run(f"skep ingress enable {flags} --email you@example.org")
            for name in BARE_ADDRESSES:
                eventually(lambda: Site(root).request(name, "/page") == "one", WITHIN_S)  # noqa: B023

        # Without a local engine, Docker's CLI can build on a server.
        (anna.home / "page").write_text("two")
        (anna.home / "Dockerfile").write_text(
            "FROM nginx:1.29\nWORKDIR /usr/share/nginx/html\nCOPY page .\nRUN test -s page\n"
        )
        anna.run(f"DOCKER_HOST=ssh://root@{B} skep up")
        eventually(lambda: download(A) == "two", WITHIN_S)
        assert f"s2: already running {__version__}" in anna.run("skep upgrade --all")


@pytest.mark.usefixtures("bare")
def test_interrupted_init_by_a_sudo_user_resumes_with_one_admin(tmp_path: Path) -> None:
    # Like fish, tcsh is not a POSIX shell, but it does not require Python.
    install("s1", "tcsh", "useradd -m -G sudo -s /usr/bin/tcsh anna")
    assert not has_program("s1", "python3")
    with laptop(tmp_path / "anna") as anna, laptop(tmp_path / "second") as second:
        for user in (anna, second):
            authorize("s1", user.public_key, "anna")
        script = f"""
            echo 'echo Welcome; printf prompt' >>/etc/csh.cshrc
            echo anna:{PASSWORD} | chpasswd
            echo 'anna ALL=NOPASSWD: ALL' >/etc/sudoers.d/anna
        """
        inside("s1", "sh", "-ec", script)
        init = f"skep init anna@{A} --package {PACKAGE} --cluster-name shop --yes"
        for process in ("^apt-get .*skep.deb", "^apt-get .*docker.io", "^/.*python.* init --quiet"):
            anna.interrupt(init, partial(inside, "s1", "pgrep", "-f", process, check=False))
        # The admin is created, but the context cannot be saved.
        blocker = anna.home / ".config/skep/identities/shop"
        blocker.parent.mkdir(parents=True)
        blocker.touch()
        anna.run(init, code=1)
        [admin] = set(inside("s1", "skep", "user", "ls", "-q").split()) - {"admin"}
        blocker.unlink()
        for _ in range(2):
            assert f"now 'shop', as admin {admin}" in anna.run(init)

        inside("s1", "rm", "/etc/sudoers.d/anna")
        second.run("skep context create shop --managers-address 192.0.2.1:7410")
        assert "now 'shop-2'" in second.run(init, ("Password for sudo", PASSWORD))
        assert "192.0.2.1:7410" in second.run("skep context ls")
        for user in (anna, second):
            assert len(set(user.run("skep user ls -q").split()) - {"admin"}) == 2
        assert PASSWORD not in inside("s1", "journalctl", "--no-pager")


@pytest.fixture
def used_servers() -> Iterator[tuple[str, str]]:
    clean(*(servers := ("m2", "m3")))
    yield servers
    replace_machines(*servers)


def test_firewalld_and_existing_containers(used_servers: tuple[str, str], tmp_path: Path) -> None:
    def list_processes() -> list[str]:
        pids = "pidof dockerd; docker inspect -f '{{.State.Pid}} {{.State.Running}}' old"
        return [inside(name, "sh", "-ec", pids) for name in used_servers]

    first, second = (ADDRESSES[name] for name in used_servers)
    with dockerd() as engine, laptop(tmp_path / "anna", **engine.environ) as anna:
        for name in used_servers:
            install(name, "firewalld", "systemctl start firewalld; systemctl restart docker")
            inside(name, *"docker run -d --name old -p 81:80 busybox httpd -f".split())  # noqa: SIM905
            authorize(name, anna.public_key)
        before = list_processes()
        write_project(anna.home)
        for _ in range(2):
            anna.run(f"skep init root@{first} --yes")
            anna.run(f"skep node add root@{second} --yes")
        anna.run("skep up")
        for address in (first, second):
            eventually(lambda: download(address) == "one", WITHIN_S, address)  # noqa: B023
            assert is_open(address, 81)
            assert not is_open(address, 7410)
        anna.run("skep network doctor")
        assert len(json.loads(anna.run("skep node ls --format json"))) == 2
        assert list_processes() == before
