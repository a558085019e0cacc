"""The networking chapter of a Docker Swarm tutorial, using `skep` instead of `docker`.

It covers service discovery by name, a published service, and a page that includes another service's
response. With containers, the images are substitutes that behave like the tutorial's. Without
containers, each image is paired with an equivalent command.
"""

from __future__ import annotations

import contextlib
import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep.client import NotFound
from tests.support.course import in_containers
from tests.support.local_cluster import ROOT, eventually, get
from tests.support.netcluster import Net
from tests.support.settings import IS_LONG

# Without containers only the commands differ, and the network tests cover the rest.
pytestmark = [] if IS_LONG else [in_containers]

ID = r"[0-9a-z]{25}"
STARTED_S = 60.0
WEB = ("python3", str(ROOT / "examples" / "web.py"), "{{.Task.Address}}:80")
API = "http://numbers-api/"
GALLERY_PORT, NUMBERS_PORT = 8010, 8020

SERVER = """
import http.server, os, random, socketserver, sys, urllib.request

def text():
    if len(sys.argv) == 1:
        return str(random.randint(0, 99))
    with urllib.request.urlopen(sys.argv[1], timeout=10) as answer:
        return "Random number: " + answer.read().decode()

class Page(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        body = text().encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

class Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = daemon_threads = True

Server((os.environ["SKEP_TASK_ADDRESS"], 80), Page).serve_forever()
"""


@pytest.fixture
def swarm(net: Net) -> Iterator[Net]:
    """The cluster. The tutorial's services and networks are removed afterward."""
    yield net
    names = ("iotd", "accesslog", "image-gallery", "numbers-api", "numbers-web")
    for name in names:
        with contextlib.suppress(NotFound):
            net.sdk.services.remove(name)
    net.sdk.wait_removed(names, timeout_s=STARTED_S)
    for network in ("iotd-net", "numbers"):
        with contextlib.suppress(NotFound):
            net.sdk.networks.remove(network)


def test_services_discover_each_other_on_overlay_network(swarm: Net) -> None:
    created_id = swarm.cluster.skep("network", "create", "--driver", "overlay", "iotd-net")
    assert re.fullmatch(ID, created_id.strip())
    for name, image, replicas in (("iotd", "image-of-the-day", 3), ("accesslog", "access-log", 2)):
        created_id = swarm.cluster.skep(
            *("service", "create", "--detach", "--replicas", str(replicas), "--network"),
            *("iotd-net", "--name", name, *image_arguments(swarm, f"diamol/ch09-{image}", *WEB)),
        )
        assert re.fullmatch(ID, created_id.strip())
    eventually(
        lambda: is_listed(swarm, "iotd", "3/3") and is_listed(swarm, "accesslog", "2/2"), STARTED_S
    )

    (iotd,) = resolve(swarm, "iotd", "iotd")
    (accesslog,) = resolve(swarm, "iotd", "accesslog")
    assert iotd != accesslog
    tasks = resolve(swarm, "iotd", "tasks.iotd")
    assert len(tasks) == 3
    assert not {iotd, accesslog} & set(tasks)
    swarm.scale("iotd", 4)
    assert resolve(swarm, "accesslog", "iotd") == [iotd]
    assert len(resolve(swarm, "accesslog", "tasks.iotd")) == 4
    assert resolve(swarm, "iotd", "nobody") == []
    publish_gallery(swarm)


def publish_gallery(swarm: Net) -> None:
    created_id = swarm.cluster.skep(
        *("service", "create", "--detach", "--name", "image-gallery", "--network", "iotd-net"),
        *("--publish", f"{GALLERY_PORT}:80", "--replicas", "2"),
        *image_arguments(swarm, "diamol/ch09-image-gallery", *WEB),
    )
    assert re.fullmatch(ID, created_id.strip())
    ports = rf"\*:{GALLERY_PORT}->80/tcp"
    eventually(lambda: is_listed(swarm, "image-gallery", "2/2", ports), STARTED_S)
    swarm.settle()
    assert len(swarm.nodes_of("image-gallery")) == 2, "one node must have no replica"
    for node in swarm.workers:
        address = swarm.addresses[node]
        eventually(lambda at=address: is_open(at, GALLERY_PORT), STARTED_S, f"{address} responds")  # type: ignore[misc]
        responses = {get(address, GALLERY_PORT) for _ in range(6)}
        assert len(responses) == 2, responses
        assert all(status == 200 for status, _ in responses)


def test_web_service_calls_api_by_name(swarm: Net, tmp_path: Path) -> None:
    program = tmp_path / "numbers.py"
    program.write_text(SERVER)
    tmp_path.chmod(0o755)
    swarm.cluster.skep("network", "create", "--driver", "overlay", "numbers")
    swarm.cluster.skep(
        *("service", "create", "--detach", "--network", "numbers", "--name", "numbers-api"),
        *("--expose", "80"),
        *image_arguments(swarm, "diamol/ch08-numbers-api:v3", sys.executable, "-S", str(program)),
    )
    swarm.cluster.skep(
        *("service", "create", "--detach", "--network", "numbers", "--name", "numbers-web"),
        *("--publish", f"{NUMBERS_PORT}:80"),
        *image_arguments(
            swarm, "diamol/ch08-numbers-web:v3", sys.executable, "-S", str(program), API
        ),
    )
    for name in ("numbers-api", "numbers-web"):
        eventually(lambda name=name: is_listed(swarm, name, "1/1"), STARTED_S, name)  # type: ignore[misc]
    for node in swarm.workers:
        address = swarm.addresses[node]
        eventually(lambda at=address: is_open(at, NUMBERS_PORT), STARTED_S, f"{address} responds")  # type: ignore[misc]
        status, page = get(address, NUMBERS_PORT, timeout_s=15.0)
        assert status == 200
        assert re.fullmatch(r"Random number: \d\d?\n?", page)


def image_arguments(swarm: Net, image: str, *command: str) -> tuple[str, ...]:
    """Return the arguments that run an image, or an equivalent command without containers."""
    if swarm.docker is not None:
        return (image,)
    return ("--engine", "process", "--image", image, "--", *command)


# ------------------------------------------------------------------------------- helpers


def is_listed(swarm: Net, name: str, running: str, ports: str = "") -> bool:
    """Return whether `service ls` shows the given replica count and ports."""
    rows = swarm.cluster.skep("service", "ls").splitlines()
    return any(re.search(rf" {name} +replicated +{running} .*{ports}", row) for row in rows)


def resolve(swarm: Net, service: str, name: str) -> list[str]:
    """Resolve a name from inside a task of the service, and return the addresses."""
    command = ("getent", "ahostsv4") if swarm.docker is None else ("nslookup",)
    output = swarm.cluster.run("exec", service, *command, name).stdout
    return sorted(set(re.findall(r"^(?:Address: )?([\d.]+)\s", output, re.MULTILINE)))


def is_open(host: str, port: int) -> bool:
    try:
        return get(host, port, timeout_s=15.0)[0] == 200
    except OSError:
        return False
