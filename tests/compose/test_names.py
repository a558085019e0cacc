"""Tests for the names and addresses by which containers reach themselves and each other."""

from __future__ import annotations

import sys

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX, busybox_files

STACK = """
x-web: &web
  image: IMAGE
  command: [sh, -c, "mkdir /w; hostname >/w/id; exec httpd -f -p 80 -h /w"]
  stop_signal: SIGKILL
x-check: &check {interval: 1s, timeout: 3s, retries: 3, start_period: 30s, start_interval: 1s}
services:
  es:
    <<: *web
    deploy: {replicas: 2}
    healthcheck: {<<: *check, test: 'test "$$(wget -qO- http://es/id)" = "$$(hostname)"'}
  rr:
    <<: *web
    deploy: {replicas: 2, endpoint_mode: dnsrr}
    healthcheck: {<<: *check, test: 'test "$$(wget -qO- http://names_rr/id)" = "$$(hostname)"'}
  left:
    <<: *web
    hostname: lefty
    domainname: example.test
    healthcheck: {<<: *check, test: 'wget -qO- http://Right.1a/id'}
  Right.1a:
    <<: *web
    container_name: my-right
    networks: {default: {ipv4_address: 10.77.0.2}}
    healthcheck: {<<: *check, test: 'wget -qO- http://lefty/id'}
  client:
    <<: *web
    links: ["left:linked"]
    dns: RESOLVER
networks:
  default:
    name: names.net
    enable_ipv6: true
    ipam: {config: [{subnet: 10.77.0.0/24}, {subnet: "fd00::/64"}]}
"""
# A DNS server that responds with 192.0.2.7, in the background, until it is idle for two minutes.
SERVER = """
import os, socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
if not os.fork():
    os.closerange(0, 3)
    server.settimeout(120)
    while True:
        query, client = server.recvfrom(512)
        header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
        answer = bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207")
        server.sendto(header + query[12 : query.index(0, 12) + 5] + answer, client)
"""


def test_containers_find_themselves_and_their_peers(cluster: Cluster) -> None:
    text = STACK.replace("IMAGE", BUSYBOX).replace("RESOLVER", cluster.nodes[2].address)
    project = cluster.project("names", {"compose.yaml": text})
    project.skep("deploy", "-p", "names")

    def run(task: str, script: str) -> str:
        return project.skep("exec", f"names_{task}", "sh", "-c", script)

    right = run("Right.1a.1", "hostname").strip()
    names = "my-right 10.77.0.2 names-right.1a-1 right.1a.names.net linked names_left_1"
    fetched = run("client.1", f"for name in {names}; do wget -qO- http://$name/id; done")
    assert fetched.split() == [right] * 4 + ["lefty"] * 2
    cluster.nodes[2].run(sys.executable, "-c", SERVER, cluster.nodes[2].address)
    assert "192.0.2.7" in run("client.1", "busybox nslookup -type=a only.here")
    assert run("left.1", "hostname -f").strip() == "lefty.example.test"
    # nslookup bypasses /etc/hosts, as nginx's resolver does.
    own = run("es.1", "hostname -i").strip()
    assert f"Address: {own}\n" in run("es.1", "busybox nslookup -type=a es")
    assert run("es.1", "busybox nslookup -type=a tasks.es").count("10.77.0.") == 2
    project.skep("stack", "rm", "names")


PORT_53 = """
services:
  hole:
    image: IMAGE
    command: [sh, -c, "/usr/bin/python3 /server.py 0.0.0.0 && exec httpd -f -p 53 -h /"]
    volumes: [./server.py:/server.py:ro, /usr:/usr:ro, /lib:/lib:ro, /lib64:/lib64:ro]
    stop_signal: SIGKILL
    ports: ["18053:53/udp"]
    networks: {default: {ipv4_address: 10.78.0.53}}
  declared:
    image: names-declared
    command: [sh, -c, "mkdir /w; hostname >/w/id; exec httpd -f -p 53 -h /w"]
    stop_signal: SIGKILL
    deploy: {replicas: 2}
  rr:
    image: IMAGE
    command: [sh, -c, "mkdir /w; hostname >/w/id; exec httpd -f -p 80 -h /w"]
    stop_signal: SIGKILL
    environment: {CHECK: 'test "$$(wget -qO- http://rr/id)" = "$$(hostname)"'}
    deploy: {replicas: 2, endpoint_mode: dnsrr}
    healthcheck: {test: 'sh -c "$$(env | sed -n s/^CHECK=//p)"', interval: 1s, start_period: 30s}
  client:
    image: IMAGE
    command: [sleep, "3600"]
    stop_signal: SIGKILL
    dns: 10.78.0.53
networks:
  default: {ipam: {config: [{subnet: 10.78.0.0/24}]}}
"""


def test_port_53_and_health_checks_that_hide_the_name(cluster: Cluster) -> None:
    changes = ("-c", "ENV PATH=/bin", "-c", "EXPOSE 53", "-c", "HEALTHCHECK --interval=1s CMD true")
    for node in cluster.nodes:
        node.execute("docker", "import", *changes, "-", "names-declared", stdin=busybox_files())
    files = {"compose.yaml": PORT_53.replace("IMAGE", BUSYBOX), "server.py": SERVER}
    project = cluster.project("hole", files)
    project.skep("deploy", "-p", "hole")

    def run(task: str, script: str) -> str:
        return project.skep("exec", f"hole_{task}", "sh", "-c", script)

    assert "192.0.2.7" in run("client.1", "busybox nslookup -type=a ads.test")
    assert run("hole.1", "wget -qO- http://declared:53/id")
    # glibc, over UDP and then over TCP.
    for options in ("", "use-vc"):
        assert "10.78.0." in run("hole.1", f"RES_OPTIONS={options} /usr/bin/getent hosts rr")
    published = f"busybox nslookup -type=a -port=18053 ads.test {cluster.nodes[1].address}"
    assert b"192.0.2.7" in cluster.client.run("sh", "-c", published).stdout
    for task, url in (("declared.1", "declared:53"), ("rr.1", "rr"), ("rr.2", "rr")):
        fetched = run(task, f"hostname; for i in 1 2 3 4; do wget -qO- http://{url}/id; done")
        assert len(set(fetched.split())) == 1
    assert run("rr.1", "busybox nslookup -type=a rr").count("10.78.0.") == 2
    project.skep("stack", "rm", "hole")


HOST = """
x-web: &web
  image: IMAGE
  command: [sh, -c, "mkdir /w; hostname >/w/id; exec httpd -f -p 80 -h /w"]
  stop_signal: SIGKILL
services:
  db: {<<: *web, environment: {VERSION: "1"}, ports: ["127.0.0.1:18054:80"]}
  open: {<<: *web, ports: ["18055:80"]}
  app:
    <<: *web
    depends_on: {db: {condition: service_started, restart: true}}
    extra_hosts: ["host.docker.internal:host-gateway"]
"""


def test_host_gateway_loopback_ports_and_restart_of_dependents(cluster: Cluster) -> None:
    text = HOST.replace("IMAGE", BUSYBOX)
    project = cluster.project("host", {"compose.yaml": text})
    project.skep("deploy", "-p", "host")

    def run(task: str, script: str) -> str:
        return project.skep("exec", f"host_{task}", "sh", "-c", script)

    db, app = run("db.1", "hostname").strip(), run("app.1", "hostname")
    for node in cluster.nodes:
        assert db.encode() in node.run("busybox", "wget", "-qO-", "127.0.0.1:18054/id").stdout
        assert cluster.client.run("busybox", "wget", "-qO-", f"{node.address}:18054/id").returncode
    through_host = run("app.1", "wget -qO- http://host.docker.internal:18055/id")
    assert through_host == run("open.1", "hostname")
    project.write({"compose.yaml": text.replace('VERSION: "1"', 'VERSION: "2"')})
    project.skep("deploy", "-p", "host")
    assert run("app.1", "hostname") != app
    project.skep("stack", "rm", "host")


# Each member records its first lookups, and becomes healthy only if it can reach both peers. The
# script hides the names from the check, and nslookup bypasses /etc/hosts.
MEMBER = """
mkdir /w; hostname >/w/id
busybox nslookup -type=a "$(hostname)" >/w/first
busybox nslookup -type=a members.db >>/w/first
exec httpd -f -p 80 -h /w
"""
MEMBERS = """
services:
  db:
    image: IMAGE
    command: [sh, /member.sh]
    volumes: [./member.sh:/member.sh:ro]
    stop_signal: SIGKILL
    deploy: {replicas: 3}
    x-members:
      leader: test -e /w/leader
    x-ready:
      test: test ! -e /w/unready && for n in 1 2 3; do wget -qO- http://db-$$n/id || exit 1; done
      interval: 1s
      retries: 1
  client:
    image: IMAGE
    command: [sleep, "3600"]
    stop_signal: SIGKILL
"""


def test_members_find_each_other_and_their_leader(cluster: Cluster) -> None:
    files = {"compose.yaml": MEMBERS.replace("IMAGE", BUSYBOX), "member.sh": MEMBER}
    project = cluster.project("ring", files)
    project.skep("deploy", "-p", "ring")

    def run(task: str, script: str) -> str:
        return project.skep("exec", f"ring_{task}", "sh", "-c", script)

    def wait_for(condition: str) -> None:
        run("client.1", f"for i in $(seq 200); do {condition} && exit; sleep 0.1; done; exit 1")

    for slot in (1, 2, 3):
        own = run(f"db.{slot}", "hostname -i").strip()
        assert run(f"db.{slot}", "cat /w/first").count(f"Address: {own}\n") == 2
        assert f"name = db-{slot}\n" in run("client.1", f"busybox nslookup {own}")
    why = ("network", "doctor", "leader.db", "--from", "ring_client.1")
    assert "the service has no leader" in project.skep(*why)
    run("db.2", "touch /w/unready /w/leader")
    wait_for('test "$(wget -qO- http://leader.db/id)" = db-2')
    wait_for('test "$(busybox nslookup -type=a tasks.db | grep -c ^Name)" = 2')
    assert run("client.1", "busybox nslookup -type=a members.db").count("Name:") == 3
    assert run("client.1", "wget -qO- http://db-2/id") == "db-2\n"
    assert "ring_db.2 on" in project.skep(*why)
    run("db.2", "rm /w/leader")
    run("db.3", "touch /w/leader")
    wait_for('test "$(wget -qO- http://leader.db/id)" = db-3')
    project.skep("stack", "rm", "ring")
