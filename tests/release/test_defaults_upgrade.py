"""A cluster that 0.4.0 has set up on public addresses keeps working under stricter defaults.

The machines run the source of each release: the managers n1 and n2, the machines n3 and n4, which
join after the upgrade, and a client that also hosts the Git server and the registry.
"""

from __future__ import annotations

import contextlib
import hmac
import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from skep import __version__
from tests.compose.cluster import Cluster, Project, install
from tests.support import baseline, exposure, netns
from tests.support.dockerd import busybox_files
from tests.support.exposure import Port, parse_ports
from tests.support.gitea import Gitea, Repository, gitea, install_gitea
from tests.support.images import image_of
from tests.support.local_cluster import ROOT, eventually
from tests.support.registry import Registry, served
from tests.support.servers import DEADLINE_S, DockerMachine, create_machines
from tests.support.traefik import install_traefik

OLD = "0.4.0"
REGISTRY_HOST, REGISTRY_PORT = f"{netns.PUBLIC}.5", 5000
ROLES = ("worker", "manager")
LOGIN = ("--user", "anna:secret")
USERS = "anna:{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="
# The response to each request before the upgrade.
RESPONSES = {
    ("plain.example.org/",): 200,
    ("own.example.org/",): 401,
    ("own.example.org/", *LOGIN): 200,
    ("shared.example.org/",): 401,
    ("shared.example.org/", *LOGIN): 200,
    ("internal.example.org/",): 200,
    ("broken.example.org/",): 200,
    ("broken.example.org/admin/",): 200,
}
# A UDP port looks closed unless a task has bound it.
UDP_SERVER = (
    "import signal, socket; server = socket.socket(type=socket.SOCK_DGRAM); "
    "server.bind(('', 8125)); signal.pause()"
)
UNPROTECTED = ("broken.example.org/admin/",)


class Grant(NamedTuple):
    """Who makes a stack follow its repository, and what the stack then publishes."""

    user: str
    port: int
    is_privileged: bool = False


# Only their users' limits allow ports 81 to 83, and new ports of databases need a confirmation.
GRANTS = {
    "admin-plain": Grant("laptop", 81),
    "admin-privileged": Grant("laptop", 3306, is_privileged=True),
    "deployer-plain": Grant("anna", 82),
    "root-plain": Grant("@root", 83),
    "root-privileged": Grant("@root", 84, is_privileged=True),
}


def describe(text: str = "ok", **keys: Any) -> dict[str, Any]:
    """Return a web server that responds with a text at / and /admin/, on port 8000."""
    pages = f"cd `mktemp -d`; mkdir admin; echo {text} | tee index.html >admin/index.html"
    return {
        "image": f"{REGISTRY_HOST}:{REGISTRY_PORT}/busybox",
        "command": ["sh", "-ec", f"{pages}; exec busybox httpd -f -p 8000"],
        "stop_signal": "SIGKILL",
        "deploy": {"update_config": {"monitor": "1s"}},
        **keys,
    }


def describe_routes(labels: dict[str, str]) -> dict[str, Any]:
    labels = {"services.web.loadbalancer.server.port": "8000", **labels}
    prefixed = {f"traefik.http.{key}": value for key, value in labels.items()}
    return describe(labels={"traefik.enable": "true", **prefixed})


def route(name: str, **settings: str) -> dict[str, str]:
    settings = {"rule": f"Host(`{name}.example.org`)", **settings}
    return {f"routers.{name}.{key}": value for key, value in settings.items()}


STACKS = {
    "shop": {
        "plain": describe() | {"x-http": {"host": "plain.example.org", "port": 8000}},
        "own": describe_routes(
            route("own", middlewares="auth") | {"middlewares.auth.basicauth.users": USERS}
        ),
        "db": describe(ports=["5432:8000", "127.0.0.1:6379:8000"]),
    },
    "wiki": {"web": describe_routes(route("shared", middlewares="login"))},
    "tools": {"web": describe_routes(route("internal", entrypoints="internal"))},
    # It refers to a middleware that is local to the stack "shop".
    "blog": {
        "web": describe_routes(
            route("broken")
            | route(
                "admin",
                rule="Host(`broken.example.org`) && PathPrefix(`/admin`)",
                middlewares="auth",
            )
        )
    },
}


class Site:
    """The machines, and what the users have saved from the old release."""

    def __init__(self, machines: list[DockerMachine], git: Gitea, old_source: Path) -> None:
        self.n1, self.n2, self.n3, self.n4, self.client = machines
        self.managers = (self.n1, self.n2)
        self.cluster = Cluster((*self.managers, self.client))
        self.admin = Project(self.client, "/srv")
        self.git, self.old_source = git, old_source
        self.repositories: dict[str, Repository] = {}
        self.webhook_secrets: dict[str, str] = {}

    def curl(self, *words: str) -> str:
        return self.client.run("curl", "-sk", "--max-time", "10", *words).stdout.decode()

    def read_status(self, *words: str) -> int:
        return int(self.curl("-o", "/dev/null", "-w", "%{http_code}", *words))

    def has_responses(self, expected: dict[tuple[str, ...], int]) -> bool:
        """Return whether the routers on both managers respond with these statuses."""
        for node in self.managers:
            via = ("--connect-to", f"::{node.address}:80")
            if (found := {key: self.read_status(*via, *key) for key in expected}) != expected:
                print(node.name, found)
                return False
        return True

    def scan(self) -> list[set[Port]]:
        return [self.client.call(exposure.scan, node.address) for node in self.managers]

    def list_containers(self) -> list[bytes]:
        return [node.run("docker", "ps", "--quiet").stdout for node in self.managers]

    def read_tokens(self) -> list[str]:
        return [self.admin.skep("join-token", role, "--quiet").strip() for role in ROLES]

    def read_checklist(self) -> dict[str, dict[str, str]]:
        return exposure.parse_checklist(self.admin.skep("cluster", "status", "--format=json"))

    def read_source(self, name: str) -> dict[str, Any]:
        [source] = [row["git"] for row in self.admin.rows("stack", "ls") if row["name"] == name]
        return dict(source)

    def commit(self, name: str, version: str, *, uses_host: bool) -> None:
        volumes = ["/srv/pg:/mnt:ro"] if uses_host else []
        web = describe(version, ports=[f"{GRANTS[name].port}:8000"], volumes=volumes)
        files = {"compose.yaml": json.dumps({"services": {"web": web}})}
        self.client.call(self.repositories[name].commit, files)

    def push(self, name: str, version: str, *, uses_host: bool) -> None:
        """Commit, and call the webhook with the secret that the old release has printed."""
        self.commit(name, version, uses_host=uses_host)
        signature = hmac.new(self.webhook_secrets[name].encode(), b"{}", "sha256").hexdigest()
        url = f"https://{self.n1.address}:7417/hooks/git/{name}"
        assert self.read_status("-d{}", f"-HX-Hub-Signature-256: sha256={signature}", url) == 202

    def wait_for_version(self, name: str, version: str) -> None:
        url = f"{self.n1.address}:{GRANTS[name].port}"

        def is_deployed() -> bool:
            source = self.read_source(name)
            assert not source["error"], name
            is_latest = source["deployed_commit"] == source["latest_commit"]
            return is_latest and self.curl(url) == f"{version}\n"

        eventually(is_deployed, DEADLINE_S, f"{name} serves {version}")

    def wait_for_nodes(self, count: int) -> None:
        def are_ready() -> bool:
            return self.admin.run("node", "ls").stdout.count("Ready") == count

        eventually(are_ready, DEADLINE_S, "all nodes are ready")


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("machines")
    print(f"the machines' logs are in {directory}")
    install_gitea()
    with create_machines(directory, 5, netns.PUBLIC) as machines, contextlib.ExitStack() as stack:
        client = machines[-1]
        git = client.call(stack.enter_context, gitea(directory / "gitea", client.address))
        registry = Registry(host=REGISTRY_HOST, port=REGISTRY_PORT)
        client.call(stack.enter_context, served(registry))
        registry.put("busybox", "latest", image_of((busybox_files(),), Env=["PATH=/bin"]))
        yield Site(machines, git, directory / "old")


def trust_registry(node: DockerMachine) -> None:
    path = node.path("/etc/docker/daemon.json")
    insecure = {"insecure-registries": [f"{REGISTRY_HOST}/32"]}
    path.write_text(json.dumps(json.loads(path.read_text()) | insecure))
    node.execute("sh", "-c", "kill -HUP $(cat /run/docker.pid)")
    eventually(lambda: REGISTRY_HOST.encode() in node.run("docker", "info").stdout, DEADLINE_S)


def create_old_cluster(site: Site) -> None:
    baseline.check_out(baseline.list_baselines()[OLD], site.old_source)
    for machine in (*site.managers, site.client):
        machine.use_source(site.old_source)
    site.cluster.create("manager")
    assert Project(site.n1, "/").skep("version") == f"skep {OLD}\n"
    for node in site.managers:
        node.execute(*exposure.LIFT_ICMP_LIMITS.split())
        trust_registry(node)
    site.cluster.add_user("anna", "--role", "deployer")
    site.admin.skep("context", "use", "laptop")


def deploy_routes(site: Site) -> None:
    admin, traefik = site.admin, Path(install_traefik())
    for node in site.managers:
        node.execute("install", str(traefik), "/usr/local/bin/traefik")
    admin.skep("ingress", "enable", "--engine", "process", "--program", "/usr/local/bin/traefik")
    label = f"traefik.http.middlewares.login.basicauth.users={USERS}"
    options = ["--engine", "process", "--replicas", "0", "--label", label]
    admin.skep("service", "create", "--name", "middlewares", *options, "--", "true")
    options = ["--engine", "process", "--publish", "8125:8125/udp"]
    admin.skep("service", "create", "--name", "udp", *options, "--", "python3", "-c", UDP_SERVER)
    for name, services in STACKS.items():
        admin.write({f"{name}.yml": json.dumps({"services": services})})
        admin.skep("stack", "deploy", "-c", f"{name}.yml", name)
    eventually(lambda: site.has_responses(RESPONSES), DEADLINE_S, "the routes")


def follow_repositories(site: Site) -> None:
    for name, grant in GRANTS.items():
        repository = site.client.call(lambda: site.git.create_repository(name, private=False))  # noqa: B023
        site.repositories[name] = repository
        site.commit(name, "v1", uses_host=grant.is_privileged)
        words = ["stack", "follow", name, repository.https_url, "--ca-file", str(site.git.ca_file)]
        if grant.is_privileged:
            words.append("--privileged")
        else:
            site.admin.skep("user", "limit", grant.user, "--ports-add", str(grant.port))
        if grant.user == "@root":
            output = Project(site.n2, "/").skep(*words, "--yes")
        else:
            output = site.admin.skep("--context", grant.user, *words, "--yes")
        [site.webhook_secrets[name]] = re.findall(r"webhook secret: (\S+)", output)
        site.wait_for_version(name, "v1")


def upgrade(site: Site) -> None:
    for node in reversed(site.managers):
        node.stop_skep()
        node.use_source(ROOT)
        node.start_skep()

        def has_reported(name: str = node.name) -> bool:
            return f'"{__version__}"' in site.admin.run("node", "inspect", name).stdout

        eventually(has_reported, DEADLINE_S, f"{node.name} reports its release")
        site.wait_for_nodes(2)
    site.client.use_source(ROOT)


def check_routes(site: Site) -> None:
    """Only the route without its middleware refuses requests, and all stacks can be deployed."""
    expected = RESPONSES | {UNPROTECTED: 403}
    eventually(lambda: site.has_responses(expected), DEADLINE_S, "the routes")
    for name in STACKS:
        site.admin.skep("stack", "deploy", "-c", f"{name}.yml", name)
    assert site.has_responses(expected)


def check_grants(site: Site) -> None:
    """Each stack keeps its permissions and its ports, and gains no others."""
    for name, grant in GRANTS.items():
        limited = f"deployer permissions with the quota of {grant.user}"
        permissions = "admin permissions" if grant.is_privileged else limited
        assert site.read_source(name)["grant"] == f"{permissions}, granted by {grant.user}"
        site.push(name, "v2", uses_host=grant.is_privileged)
    for name in GRANTS:
        site.wait_for_version(name, "v2")
    plain = [name for name, grant in GRANTS.items() if not grant.is_privileged]
    for name in plain:
        site.push(name, "v3", uses_host=True)
    for name in plain:
        error = eventually(lambda: site.read_source(name)["error"], DEADLINE_S, name)  # noqa: B023
        assert "/srv/pg" in error
        site.push(name, "v4", uses_host=False)
    for name in plain:
        eventually(lambda: not site.read_source(name)["error"], DEADLINE_S, name)  # noqa: B023
        site.wait_for_version(name, "v4")


def check_checklist(site: Site, ports: list[set[Port]]) -> None:
    items = site.read_checklist()
    print(json.dumps(items, indent=1))
    problems = {
        "encryption": "public address of n1, n2 without a mesh",
        "listeners": "public address of n1, n2, which is no longer the default",
        "https": "routes of blog_web, tools_web are missing protection",
        "ports": "database port of admin-privileged_web, shop_db",
    }
    for topic, problem in problems.items():
        assert (items[topic]["result"], problem in items[topic]["message"]) == ("failed", True)
    assert parse_ports(items["ports"]["message"]) == set().union(*ports)


def join_with_old_tokens(site: Site, tokens: list[str]) -> None:
    assert site.read_tokens() == tokens
    for node, token in zip((site.n3, site.n4), tokens, strict=True):
        install(node)
        trust_registry(node)
        site.cluster.join(node, token)
    site.wait_for_nodes(4)


def adopt_new_defaults(site: Site) -> None:
    """Run the checklist's commands. An item shows one problem at a time."""
    commands = []
    while (item := site.read_checklist()["credentials"])["result"] != "passed":
        assert item["command"] not in commands, item
        commands.append(item["command"])
        site.admin.skep(*item["command"].split()[1:], *["--yes"] * ("follow" in item["command"]))
    assert sorted(commands) == [
        *(f"skep join-token {role} --expires 24h" for role in sorted(ROLES)),
        *(f"skep stack follow {name}" for name, grant in GRANTS.items() if grant.user != "anna"),
    ]
    for name, grant in GRANTS.items():
        assert site.read_source(name)["privileged"] == grant.is_privileged
        site.push(name, "v5", uses_host=grant.is_privileged)
    for name in GRANTS:
        site.wait_for_version(name, "v5")

    site.admin.skep(*site.read_checklist()["listeners"]["command"].split()[1:])
    listeners = parse_ports("7416-7417/tcp")
    for node in (*site.managers, site.n4):
        eventually(lambda: not site.client.call(exposure.scan, node.address, listeners), DEADLINE_S)  # noqa: B023


@pytest.mark.timeout(3600)
def test_upgrade_keeps_what_works_and_names_the_new_defaults(site: Site) -> None:
    create_old_cluster(site)
    deploy_routes(site)
    follow_repositories(site)
    tokens, ports, containers = site.read_tokens(), site.scan(), site.list_containers()
    for found in ports:
        assert parse_ports("80-84,5432,7416-7417/tcp 8125/udp") - found == set()

    upgrade(site)
    check_routes(site)
    ports = [found | parse_ports("7412/tcp") for found in ports]
    assert site.scan() == ports
    assert site.list_containers() == containers
    check_checklist(site, ports)
    check_grants(site)
    join_with_old_tokens(site, tokens)
    adopt_new_defaults(site)
