"""Follows the tutorial on three servers with public addresses, and looks at them from outside."""

from __future__ import annotations

import contextlib
import re
import secrets
import socket
import subprocess
from collections.abc import Iterable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.pages import text
from tests.pages.laptop import LAPTOP, TUTORIAL_NAMES, authorize_laptop
from tests.pages.player import Scene
from tests.pages.reader import Reader, take_through
from tests.support import exposure
from tests.support.exposure import Port, parse_ports
from tests.support.local_cluster import ROOT, eventually
from tests.support.netns import Host, Switch
from tests.support.testmachines import PAGES_DIR, RUN_DIR, clean, inside, replace_machines

IPV4 = {"m1": "203.0.113.11", "m2": "203.0.113.12", "m3": "203.0.113.13"}
IPV6 = {"m1": "2001:db8:1::11", "m2": "2001:db8:1::12", "m3": "2001:db8:1::13"}
SERVERS, ADDRESSES = tuple(IPV4), (*IPV4.values(), *IPV6.values())
CLIENT_IPV4, CLIENT_IPV6 = "203.0.113.1", "2001:db8:1::1"
INSTALL = "apt-get install -y --no-install-recommends"
SETTLED_S = 300.0
USAGE = 2
SSH = parse_ports("22/tcp")
MARKER = "confidential-customer-record"
# The constraints make the services talk to each other across nodes.
COMPOSE = f"""
name: shop
services:
  web:
    image: nginx:1.29
    volumes: ["uploads:/usr/share/nginx/html"]
    x-http: {{host: shop.example.org, port: 80}}
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
  api:
    image: shop/app:5
    command: python3 -u -m http.server 80 --directory /uploads
    environment: {{CUSTOMER: {MARKER}, PGPASSWORD: {MARKER}}}
    volumes: ["uploads:/uploads"]
    ports: ["8080:80", "80"]
    deploy: {{placement: {{constraints: [node.hostname==m2]}}}}
  db:
    image: postgres:17
    environment: {{POSTGRES_PASSWORD_FILE: /run/secrets/password}}
    secrets: [password]
    volumes: ["database:/var/lib/postgresql/data"]
    ports: ["5432:5432"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 2s, start_period: 2m}}
    deploy: {{placement: {{constraints: [node.hostname==m3]}}}}
  cache:
    image: redis:7
    ports: ["127.0.0.1:6379:6379"]
    deploy: {{placement: {{constraints: [node.hostname==m3]}}}}
  echo:
    image: shop/app:5
    command:
      - python3
      - -c
      - |
        import socket
        sock = socket.socket(type=socket.SOCK_DGRAM)
        sock.bind(("", 8125))
        while True:
            sock.sendto(*sock.recvfrom(1024))
    ports: ["8125:8125/udp"]
    deploy: {{placement: {{constraints: [node.hostname==m1]}}}}
volumes: {{database: , uploads: {{driver: shared}}}}
secrets: {{password: {{file: password}}}}
"""
PUBLISHED = parse_ports("5432,8080/tcp 8125/udp")
ROUTER = parse_ports("80,443/tcp")
LISTENERS = parse_ports("7416-7417/tcp")


class Internet:
    """A network that connects only the servers and a client."""

    def __init__(self, switch: Switch, client: Host) -> None:
        self.switch, self.client = switch, client
        client.connect(switch, f"{CLIENT_IPV4}/24", f"{CLIENT_IPV6}/64")

    def connect(self, name: str) -> None:
        """Give a server its public addresses. Its other interface then leads only to the mirror."""
        nspawn = (RUN_DIR / name / "pid").read_text().strip()
        init = subprocess.check_output(("pgrep", "-P", nspawn, "-x", "systemd"), text=True).strip()
        self.switch.configure(f"ip link add {name} master br0 up type veth peer eth0 netns {init}")
        subprocess.run(("bridge", "link", "set", "dev", f"vb-{name}", "isolated", "on"), check=True)
        script = f"""
            ip link set eth0 up
            ip address add {IPV4[name]}/24 dev eth0
            ip address add {IPV6[name]}/64 dev eth0 nodad
            ip route replace default via {CLIENT_IPV4}
            ip route replace default via {CLIENT_IPV6}
            {exposure.LIFT_ICMP_LIMITS}
        """
        inside(name, "sh", "-ec", script)

    def scan(self, ports: Iterable[Port] = exposure.ALL_PORTS) -> dict[str, set[Port]]:
        """Return the open ports at each address of the servers."""
        return {ip: self.client.call(partial(exposure.scan, ip, ports)) for ip in ADDRESSES}

    def download(self, address: str, port: int, path: str) -> str:
        """Return the response to a request for the shop, or "" if it fails."""
        host = f"[{address}]" if ":" in address else address
        curl = f"curl -sf -m 10 --noproxy '*' -H 'Host: shop.example.org' '{host}:{port}{path}'"
        return self.client.configure(f"{curl} || true")

    def echo(self, address: str, data: str) -> str:
        """Return the response of the UDP service."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        with self.client.call(lambda: socket.socket(family, socket.SOCK_DGRAM)) as sock:
            sock.settimeout(SETTLED_S)
            sock.connect((address, 8125))
            sock.send(data.encode())
            return sock.recv(1024).decode()

    @contextlib.contextmanager
    def capture(self, path: Path) -> Iterator[None]:
        """Save every packet that neither comes from the client nor goes to it."""
        options = ("-i", "br0", "-Z", "root", "-U", "-B", "65536", "-w", str(path))
        match = f"not host {CLIENT_IPV4} and not host {CLIENT_IPV6}"
        command = ("nsenter", f"--net={self.switch.path}", "tcpdump", *options, match)
        with subprocess.Popen(command, stderr=subprocess.PIPE, text=True) as tcpdump:
            assert tcpdump.stderr is not None
            try:
                assert "listening on br0" in tcpdump.stderr.readline()
                yield
            finally:
                tcpdump.terminate()
            assert "\n0 packets dropped by kernel" in tcpdump.stderr.read()


@pytest.fixture
def internet(machines: None, tmp_path: Path) -> Iterator[Internet]:
    clean(*SERVERS, LAPTOP)
    authorize_laptop(*SERVERS)
    with contextlib.ExitStack() as stack:
        stack.callback(replace_machines, *SERVERS, LAPTOP)
        prefix = f"skt-{secrets.token_hex(4)}"
        stack.callback((switch := Switch(prefix, "internet")).remove)
        stack.callback((client := Host(prefix, "client")).remove)
        internet = Internet(switch, client)
        for name in SERVERS:
            # The machines share the host's kernel, which may not have WireGuard.
            inside(name, *INSTALL.split(), "wireguard-go", "glusterfs-server", "nftables", "ufw")
            internet.connect(name)
        yield internet
        for name in SERVERS:
            journal = inside(name, "journalctl", "--unit=skep-*", check=False)
            (tmp_path / f"{name}.log").write_text(journal)


def skep(*words: str, on: str = "m1") -> str:
    return inside(on, "env", "-C", PAGES_DIR, "skep", *words)


def read_checklist(topic: str) -> dict[str, str]:
    return exposure.parse_checklist(skep("cluster", "status", "--format=json"))[topic]


def list_public_ports() -> set[Port]:
    """Return the ports that the checklist lists as open to everyone."""
    message = read_checklist("ports")["message"]
    return parse_ports(message.partition("open on a public address: ")[2].partition(";")[0])


def create_cluster(init: str = "skep init") -> None:
    """Follow the tutorial. The laptop logs in through the servers' other interfaces."""
    steps = take_through(text.read(ROOT / "docs/getting-started/tutorial.md"), "skep ingress")
    Reader(Scene(names={**TUTORIAL_NAMES, "skep init": init})).play(steps, LAPTOP)


def deploy() -> None:
    """Deploy the stack. Its database's port must need a confirmation."""
    skep("cluster", "update", "--storage")
    files = {"compose.yaml": COMPOSE, "password": MARKER}
    unconfirmed = text.Command(0, "skep up", f"exit code {USAGE}", ("anyone can connect to",))
    Reader(Scene(files=files)).play([unconfirmed, text.Command(0, "skep up --yes")])


def exchange_marker(internet: Internet) -> None:
    """Send the marker between nodes on every path, and check that it arrives."""

    def run_in_api(script: str) -> str:
        return skep("exec", "shop_api", "sh", "-ec", script, on="m3")

    psql = "/usr/lib/postgresql/17/bin/psql"
    assert MARKER in run_in_api(f"{psql} -h db -U postgres -c \"select '$CUSTOMER'\"")
    assert MARKER in run_in_api('redis-cli -h cache echo "$CUSTOMER"')
    run_in_api('echo "$CUSTOMER" >"/uploads/$CUSTOMER"; sync "/uploads/$CUSTOMER"')
    for address in ADDRESSES:
        for port in (80, 8080):
            download = partial(internet.download, address, port, f"/{MARKER}")
            assert eventually(download, SETTLED_S, f"{address} serves port {port}") == f"{MARKER}\n"
        assert internet.echo(address, MARKER) == MARKER
    for name in SERVERS:
        assert f"GET /{MARKER}" in skep("service", "logs", "shop_api", on=name)
        ping = f"exec 3<>/dev/tcp/127.0.0.1/6379; echo echo {MARKER} >&3; head -n 2 <&3"
        assert MARKER in inside(name, "bash", "-ec", ping)


def send_unencrypted(capture: Path, address: str) -> None:
    """Send a text from m1 outside Skep, and wait until it is captured, like all earlier packets."""
    control = f"{MARKER[::-1]} for {address}"
    inside("m1", "bash", "-c", f"echo '{control}' >/dev/udp/{address}/9")
    eventually(lambda: control.encode() in capture.read_bytes(), SETTLED_S, "the control")


def list_destinations(capture: Path) -> set[int]:
    """Return the destination ports of the captured packets."""
    command = ("tcpdump", "-nqr", str(capture))
    packets = subprocess.check_output(command, text=True, stderr=subprocess.DEVNULL)
    return set(map(int, re.findall(r"> \S+\.(\d+): (?:tcp|UDP)", packets)))


def check_capture(capture: Path) -> None:
    occurrences = capture.read_bytes().count(MARKER.encode())
    assert occurrences == 0
    # WireGuard, the API, Raft and GlusterFS.
    assert {51820, 7410, 7411, 24007} <= list_destinations(capture)


def check_ports(internet: Internet) -> set[Port]:
    """Scan every port of every address, and return the ports that are open."""
    listed, found = list_public_ports(), internet.scan()
    assert set().union(*found.values()) - SSH == listed
    for address in ADDRESSES:
        assert found[address] >= SSH | ROUTER | PUBLISHED, address
    return listed


@pytest.mark.timeout(3000)
def test_only_listed_ports_respond_and_no_data_is_readable(
    internet: Internet, tmp_path: Path
) -> None:
    create_cluster()
    with internet.capture(capture := tmp_path / "nodes.pcap"):
        deploy()
        exchange_marker(internet)
        for address in (IPV4["m2"], IPV6["m3"]):
            send_unencrypted(capture, address)
    check_capture(capture)
    assert read_checklist("encryption")["result"] == "passed"

    ports = check_ports(internet)
    assert not ports & (LISTENERS | parse_ports("6379/tcp 4789/udp"))
    assert "database port of shop_db" in read_checklist("ports")["message"]

    # The checklist follows the settings. A filtered UDP port looks open, so only TCP is compared.
    skep("cluster", "update", "--public-listeners", "--allow-published", "8080")
    candidates = {port for port in ports | LISTENERS if port[1] == "tcp"}
    listed = list_public_ports() & candidates
    assert listed >= LISTENERS | parse_ports("8080/tcp")
    assert (5432, "tcp") not in listed
    eventually(lambda: set().union(*internet.scan(candidates).values()) == listed, SETTLED_S)
    assert read_checklist("ports")["result"] == "passed"


@pytest.mark.timeout(3000)
def test_mesh_behind_ufw_admits_only_nodes(internet: Internet) -> None:
    for name in SERVERS:
        inside(name, "sh", "-ec", "ufw allow 22/tcp; ufw --force enable")
    create_cluster("skep init --storage")
    deploy()
    skep("network", "doctor")
    assert read_checklist("encryption")["result"] == "passed"
    write = "redis-cli -h cache ping >/uploads/reply; sync /uploads/reply"
    skep("exec", "shop_api", "sh", "-ec", write)
    for address in IPV4.values():
        assert eventually(partial(internet.download, address, 80, "/reply"), SETTLED_S) == "PONG\n"
    control = parse_ports("7410-7418,24007/tcp")
    assert not set().union(*internet.scan(control).values())
