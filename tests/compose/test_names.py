"""Tests for the names and addresses by which containers reach themselves and each other."""

from __future__ import annotations

import sys

from tests.compose.cluster import Cluster
from tests.support.dockerd import BUSYBOX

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
# A DNS server that responds to one query with 192.0.2.7, in the background.
SERVER = """
import os, socket, sys
server = socket.socket(type=socket.SOCK_DGRAM)
server.bind((sys.argv[1], 53))
if not os.fork():
    os.closerange(0, 3)
    server.settimeout(60)
    query, client = server.recvfrom(512)
    header = query[:2] + bytes.fromhex("8180 0001 0001 0000 0000")
    answer = bytes.fromhex("c00c 0001 0001 0000003c 0004 c0000207")
    server.sendto(header + query[12 : query.index(0, 12) + 5] + answer, client)
"""


def test_containers_find_themselves_and_their_peers(cluster: Cluster) -> None:
    text = STACK.replace("IMAGE", BUSYBOX).replace("RESOLVER", cluster.nodes[2].address)
    project = cluster.project("names", {"compose.yaml": text})
    project.skep("deploy", "names")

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
