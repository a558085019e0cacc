"""Three managers that are in use are upgraded from the previous release, with interruptions.

The previous release's package creates everything. Its CLI runs on a fourth machine, the laptop,
until the cluster is upgraded. The host runs the clients, the CA, the Git server and the registry.
"""

from __future__ import annotations

import asyncio
import hmac
import json
import re
import ssl
import subprocess
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import pytest

from tests.support.baseline import Upgrade
from tests.support.documented_dumps import read_commands
from tests.support.git_server import GitServer, git_server
from tests.support.hubimages import images
from tests.support.load import Load, Report
from tests.support.local_cluster import eventually
from tests.support.pebble import Pebble, pebble
from tests.support.testmachines import ADDRESSES, HOST_ADDRESS, PROGRAM, inside, isolated_machines

MANAGERS, LAPTOP = ("m1", "m2", "m3"), "w1"
IMAGES = ("library/postgres:17", "library/nginx:1.27", "library/traefik:v3.7")
ORDERS_PER_S, READS_PER_S = 5.0, 10.0
SETTLED_S, UPGRADED_S = 600.0, 1800.0
PACKAGE = "/root/next.deb"
HOSTNAME = "shop.example.org"
BLOG_PORT, PAGES_PORT, WIKI_PORT, NEWS_PORT = 8080, 8081, 8082, 8083
INSTALL = ("apt-get", "install", "--yes", "--no-install-recommends")
PSQL = ("psql", "--username=postgres", "-Atc")

SHOP = f"""
services:
  web:
    image: nginx:1.27
    x-http: {{host: {HOSTNAME}, port: 80, tls: auto}}
    volumes: ["./proxy.conf:/etc/nginx/conf.d/default.conf:ro"]
    deploy: {{replicas: 3}}
  app:
    image: postgres:17
    entrypoint: [python3, /application.py]
    init: true
    network_mode: service:web
    depends_on: {{db: {{condition: service_healthy}}}}
    secrets: [password]
    tmpfs: [/var/lib/postgresql/data]
    volumes:
      - ./application.py:/application.py:ro
      - ./version:/version:ro
      - receipts:/receipts
    healthcheck: {{test: [CMD, bash, -c, "</dev/tcp/127.0.0.1/8000"], interval: 5s, retries: 10}}
  db:
    image: postgres:17
    environment: {{POSTGRES_PASSWORD_FILE: /run/secrets/password}}
    secrets: [password]
    volumes: ["data:/var/lib/postgresql/data"]
    healthcheck: {{test: pg_isready -h 127.0.0.1, interval: 5s, start_period: 2m}}
    x-backup: {json.dumps(read_commands("backups.md"))}
  pages:
    build: image
    ports: ["{PAGES_PORT}:80"]
    volumes: ["./pages:/pages"]
secrets:
  password: {{file: ./password}}
volumes:
  data:
  receipts: {{driver: shared}}
"""
SHOP_FILES = {
    "compose.yaml": SHOP,
    "password": "correct-horse",
    "application.py": Path(__file__).with_name("application.py").read_text(),
    "proxy.conf": "server { listen 80; location / { proxy_pass http://127.0.0.1:8000; } }",
    "image/Dockerfile": "FROM busybox\nSTOPSIGNAL SIGKILL\nCMD exec httpd -f -h /pages",
}
# Its version is in a project file.
WEBSITE = """
services:
  web:
    image: nginx:1.27
    ports: ["{port}:80"]
    volumes: ["./index.html:/usr/share/nginx/html/index.html:ro"]
    deploy: {{replicas: {replicas}}}
"""
# No commit changes the service "feed".
BLOG = WEBSITE.format(port=BLOG_PORT, replicas=2) + "  feed: {image: 'nginx:1.27'}\n"
# The stack file and the port of each followed stack. It follows the branch of the same name.
FOLLOWED = {
    "blog": (BLOG, BLOG_PORT),
    "news": (WEBSITE.format(port=NEWS_PORT, replicas=1), NEWS_PORT),
}


@dataclass
class Site:
    """What runs on the host, and what the users have saved."""

    upgrade: Upgrade
    authority: Pebble
    git: GitServer
    directory: Path
    webhook_secrets: dict[str, str] = field(default_factory=dict)
    backed_up: set[str] = field(default_factory=set)
    """The orders in the previous release's backups."""

    @property
    def root(self) -> Path:
        """The root certificate of the shop's CA."""
        return self.directory / "root.pem"


def log(text: str) -> None:
    print(time.strftime("%T"), text, flush=True)


def skep(*words: str, user: str = "laptop", project: str = "shop", check: bool = True) -> str:
    """Run a command on the laptop, in a project's directory. The user "laptop" is an admin."""
    command = ("env", "-C", f"/root/{project}", f"SKEP_CONTEXT={user}", "skep", *words)
    return inside(LAPTOP, *command, check=check, within_s=UPGRADED_S)


def query(*words: str) -> Any:
    return json.loads(skep(*words, "--format=json"))


def write(path: str, data: bytes) -> None:
    command = (PROGRAM, "in", LAPTOP, "install", "-D", "--mode=644", "/dev/stdin", path)
    subprocess.run(command, input=data, check=True)


def commit(project: str, files: Mapping[str, str]) -> None:
    """Change files of a project on the laptop."""
    for name, text in files.items():
        write(f"/root/{project}/{name}", text.encode())
    git = "git init -q; git add .; git -c user.name=Ada -c user.email=ada@example.org commit -qm."
    inside(LAPTOP, "env", "-C", f"/root/{project}", "sh", "-ec", git)


def curl(*words: str) -> str:
    command = ("curl", "--silent", "--fail", "--max-time", "10", *words)
    return subprocess.run(command, stdout=subprocess.PIPE, text=True, check=False).stdout


def download(port: int, path: str = "") -> set[str]:
    """Return the responses of a published port on all nodes."""
    return {curl(f"http://{ADDRESSES[name]}:{port}/{path}") for name in MANAGERS}


def place_orders(site: Site) -> set[str]:
    """Place an order through each node. Return the versions that responded, with "" for none."""
    options = ("--cacert", str(site.root), f"https://{HOSTNAME}")
    responses = (curl("--connect-to", f"::{ADDRESSES[name]}:", *options) for name in MANAGERS)
    return {response.partition(" ")[0] for response in responses}


def list_containers(name: str = "") -> dict[str, str]:
    """Return the node, ID, PID and start time of running containers, by name, from the engines."""
    script = 'docker ps -q --filter "name=$0" | xargs -r docker inspect --format "$1"'
    template = "{{.Name}} {{.Id}} {{.State.Pid}} {{.State.StartedAt}}"
    return {
        line.split()[0].lstrip("/"): f"{node} {line}"
        for node in MANAGERS
        for line in inside(node, "sh", "-c", script, name, template).splitlines()
    }


def run_in(service: str, *words: str) -> str:
    """Run a command in a container of a service, without Skep."""
    node, _, container, *_ = min(list_containers(service).values()).split()
    return inside(node, "docker", "exec", container, *words)


def list_orders() -> set[str]:
    return set(run_in("shop_db", *PSQL, "SELECT id FROM orders").split())


def list_receipts() -> set[str]:
    """Return the contents of the files on the shared volume."""
    return set(run_in("shop_app", "sh", "-c", "cat /receipts/*").split())


def list_releases() -> dict[str, str]:
    """Return the version of the package that each manager has installed."""
    command = ("dpkg-query", "--show", "--showformat=${Version}", "skep")
    return {name: inside(name, *command) for name in MANAGERS}


def read_source(stack: str) -> dict[str, Any]:
    [source] = [row["git"] for row in query("stack", "ls") if row["name"] == stack]
    return dict(source)


def commit_branch(site: Site, stack: str, version: str) -> str:
    return site.git.commit({"compose.yaml": FOLLOWED[stack][0], "index.html": version}, stack)


def push(site: Site, stack: str, version: str) -> str:
    """Push a commit to a followed stack's branch, call the webhook, and return the ID."""
    commit_id = commit_branch(site, stack, version)
    signature = hmac.new(site.webhook_secrets[stack].encode(), b"{}", "sha256").hexdigest()
    url = f"https://{ADDRESSES['m2']}:7417/hooks/git/{stack}"
    options = ("-k", "-d{}", f"-HX-Hub-Signature-256: sha256={signature}", "-o/dev/null")
    assert curl(*options, "-w%{http_code}", url) == "202"
    return commit_id


def wait_for_deploy(stack: str, commit_id: str, version: str) -> None:
    eventually(lambda: read_source(stack)["deployed_commit"] == commit_id, SETTLED_S, stack)
    assert download(FOLLOWED[stack][1]) == {version}
    log(f"{stack} serves {version}")


@pytest.fixture
def site(upgrade: Upgrade, tmp_path: Path) -> Iterator[Site]:
    hub_images = {name: image for name, image in images().items() if name in IMAGES}
    with (
        isolated_machines(upgrade.old_package, (*MANAGERS, LAPTOP), hub_images),
        pebble(tmp_path, ADDRESSES["m1"], host=HOST_ADDRESS) as authority,
        git_server(tmp_path, HOST_ADDRESS) as git,
    ):
        site = Site(upgrade, authority, git, tmp_path)
        site.root.write_text(authority.root)
        yield site
        print(f"the machines' logs are in {tmp_path}")
        for name in MANAGERS:
            (tmp_path / f"{name}.log").write_text(inside(name, "journalctl", check=False))


def create_cluster(site: Site) -> None:
    packages = {LAPTOP: ("git",)} | dict.fromkeys(MANAGERS, ("glusterfs-server", "nftables"))
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda name: inside(name, *INSTALL, *packages[name]), packages))
    inside("m1", "skep", "init", "--storage")
    token = inside("m1", "skep", "join-token", "manager", "--quiet").strip()
    for name in MANAGERS[1:]:
        inside(name, "skep", "join", token, ADDRESSES["m1"])
    users = {
        "laptop": ("--role=admin",),
        "anna": ("--role=deployer", "--stack=wiki", "--stack=blog", "--stack=news"),
        "vera": ("--role=viewer",),
    }
    for user, options in users.items():
        path = f"/root/{user}.skep"
        inside("m1", "skep", "user", "create", user, *options, "--file", path)
        write(path, inside("m1", "cat", path).encode())
        inside(LAPTOP, "skep", "context", "import", path, user)
    inside("m1", "skep", "user", "limit", "anna", "--tasks", "10")
    write(PACKAGE, site.upgrade.new_package.read_bytes())
    write("/root/ca.pem", site.authority.own_root.read_bytes())
    write("/root/git.pem", (site.directory / "git.pem").read_bytes())
    commit("shop", SHOP_FILES)
    assert skep("version") == f"skep {site.upgrade.old_version}\n"
    log("the cluster is formed")


def enable_ingress(site: Site) -> None:
    options = ("--certificates", site.authority.directory, "--ca-file", "/root/ca.pem")
    skep("ingress", "enable", "--engine=docker", "--email=ada@example.org", *options)


def use_cluster(site: Site) -> None:
    """Deploy two revisions of the shop and one of each followed stack, and back up the data."""
    enable_ingress(site)
    commit("shop", {"version": "v1", "pages/index.html": "v1"})
    skep("up")
    run_in("shop_db", *PSQL, "CREATE TABLE orders (id text PRIMARY KEY)")
    run_in("shop_pages", "sh", "-c", "printf saved >/pages/upload")
    eventually(lambda: place_orders(site) == {"v1"}, SETTLED_S, "the certificate")
    commit("shop", {"version": "v2", "pages/index.html": "v2"})
    skep("up")
    assert place_orders(site) == download(PAGES_PORT) == {"v2"}
    log("the shop is deployed")

    for stack, (_, port) in FOLLOWED.items():
        commit_branch(site, stack, "v1")
        options = (f"{site.git.url}/shop", "--branch", stack, "--ca-file", "/root/git.pem", "--yes")
        output = skep("stack", "follow", stack, *options, user="anna")
        [site.webhook_secrets[stack]] = re.findall(r"webhook secret: (\S+)", output)
        assert download(port) == {"v1"}

    skep("backup", "policy", "--schedule", "@yearly")
    skep("backup", "run")
    site.backed_up = list_orders()
    assert list_receipts() == site.backed_up
    run_in("shop_pages", "sh", "-c", "printf latest >/pages/upload")
    log("the data is backed up")


def check_users(version: str) -> None:
    """The deployer deploys a version of her stack, and neither user exceeds their limits."""
    compose = WEBSITE.format(port=WIKI_PORT, replicas=1)
    commit("wiki", {"compose.yaml": compose, "index.html": version})
    skep("up", user="anna", project="wiki")
    assert download(WIKI_PORT) == {version}
    assert "shop_db" in skep("service", "ls", user="vera")
    containers = list_containers()
    for user, words, reason in (
        ("anna", "service scale wiki_web=11", "the limit is 10"),
        ("anna", "service rm shop_pages", "is limited to the stacks"),
        ("anna", "exec db true", "is limited to the stacks"),
        ("vera", "service rm wiki_web", "permission denied"),
    ):
        assert reason in skep(*words.split(), user=user, check=False)
    assert list_containers() == containers
    log("the users keep to their limits")


def kill_command(site: Site) -> None:
    """Start the upgrade, and kill the command once it reports the first manager."""
    # The shell prints its PID on the laptop.
    script = f"echo $$; exec skep upgrade {PACKAGE} --all --context laptop 2>&1"
    command = (PROGRAM, "in", LAPTOP, "sh", "-c", script)
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        pid = process.stdout.readline().strip()
        for line in process.stdout:
            log(line.rstrip())
            if line == f"m2: {site.upgrade.new_version}\n":
                inside(LAPTOP, "kill", "-KILL", pid)
    releases = list_releases()
    assert (releases["m1"], releases["m2"]) == (site.upgrade.old_version, site.upgrade.new_version)
    log(f"the command is killed: {releases}")


def kill_installation() -> None:
    """Resume the upgrade, and kill dpkg while it unpacks the package on the last old manager."""
    is_unpacking = "dpkg-query --status skep | grep -q ^Status:.*half-installed"
    script = f"until {is_unpacking}; do :; done; systemctl kill --signal=KILL skep-upgrade"
    with ThreadPoolExecutor() as pool:
        killed = pool.submit(inside, "m1", "sh", "-c", script, within_s=UPGRADED_S)
        log(output := skep("upgrade", PACKAGE, "--all", check=False))
        killed.result()
    assert "cannot upgrade m1: dpkg failed" in output


def run_upgrade(site: Site) -> None:
    """Upgrade in three attempts. Push under an old leader, a new one, and during the last step."""
    containers = list_containers()
    # The machines share their CPUs, so follow the changelog's advice for a 0.4.0 leader.
    skep("cluster", "update", "--node-timeout=1m")
    kill_command(site)
    skep("cluster", "update", "--node-timeout=6s")
    assert list_containers() == containers
    wait_for_deploy("blog", push(site, "blog", "v2"), "v2")

    containers = list_containers()
    skep("cluster", "transfer-leader", "m2")
    push(site, "blog", "superseded")
    waiting_id = push(site, "news", "v2")
    eventually(
        lambda: all("to be upgraded" in read_source(stack)["error"] for stack in FOLLOWED),
        SETTLED_S,
        "the commits wait",
    )
    kill_installation()
    assert list_containers() == containers
    assert (download(BLOG_PORT), download(NEWS_PORT)) == ({"v2"}, {"v1"})

    with ThreadPoolExecutor() as pool:
        output = pool.submit(skep, "upgrade", PACKAGE, "--all")
        inside("m1", "sh", "-c", "until systemctl is-active -q skep-upgrade; do :; done")
        commit_id = push(site, "blog", "v3")
        log(output.result())
    assert set(list_releases().values()) == {site.upgrade.new_version}
    assert not any(inside(name, "dpkg", "--audit", check=False) for name in MANAGERS)
    wait_for_deploy("blog", commit_id, "v3")
    wait_for_deploy("news", waiting_id, "v2")


def check_unchanged_deploys(site: Site) -> None:
    """Neither the previous CLI nor the new one finds anything to change in the projects."""

    def describe() -> tuple[object, ...]:
        return list_containers(), [skep("history", "-q", project=name) for name in ("shop", "wiki")]

    def check(version: str) -> None:
        assert skep("version") == f"skep {version}\n"
        for user, project in (("laptop", "shop"), ("anna", "wiki")):
            assert "is up to date" in skep("up", user=user, project=project)
        assert describe() == before

    before = describe()
    check(site.upgrade.old_version)
    inside(LAPTOP, *INSTALL, PACKAGE)
    check(site.upgrade.new_version)
    log("unchanged deploys change nothing")


async def run_under_load(site: Site, *steps: Callable[[Site], None]) -> tuple[Report, Report]:
    """Run steps while clients use all nodes, and return the reports for the shop and the blog."""
    tls = ssl.create_default_context(cafile=site.root)
    shop, blog = ([f"{ADDRESSES[name]}:{port}" for name in MANAGERS] for port in (443, BLOG_PORT))
    orders = Load(shop, per_s=ORDERS_PER_S, limit_s=float("inf"), hostname=HOSTNAME, tls=tls)
    reads = Load(blog, per_s=READS_PER_S, limit_s=float("inf"))
    try:
        async with orders, reads:
            for step in steps:
                await asyncio.to_thread(step, site)
    finally:
        log(f"orders: {orders.report}\nreads: {reads.report}")
    return orders.report, reads.report


def check_upgrade(site: Site) -> None:
    """No request fails, no order is lost, and only the commits replace tasks."""

    def list_unchanged() -> list[str]:
        rows = list_containers().items()
        return [row for name, row in rows if not re.search("blog_web|news_web", name)]

    containers = list_unchanged()
    orders, reads = asyncio.run(run_under_load(site, run_upgrade, check_unchanged_deploys))
    assert (orders.failures, reads.failures) == ([], [])
    assert list_unchanged() == containers
    assert set(reads.served_by) - {"superseded"} == {"v1", "v2", "v3"}
    acknowledged = {response.removeprefix("v2 ") for response in orders.served_by}
    assert len(acknowledged) == orders.total > 0
    assert list_orders() == list_receipts() == site.backed_up | acknowledged


def check_rollback(site: Site) -> None:
    """The shop returns to the first revision of the previous release, and keeps its data."""
    orders = list_orders()
    skep("rollback", "--force")
    log("the shop is rolled back")
    assert list_orders() == list_receipts() == orders
    assert place_orders(site) == download(PAGES_PORT) == {"v1"}
    assert download(PAGES_PORT, "upload") == {"latest"}


def check_restores(site: Site) -> None:
    """The dump, the shared volume and the project's directory return to their backups."""
    for volume in ("shop_data", "shop_receipts", "shop:./pages"):
        skep("backup", "restore", volume, "--yes")
    assert list_orders() == list_receipts() == site.backed_up
    assert download(PAGES_PORT, "upload") == {"saved"}
    assert place_orders(site) == {"v1"}
    log("the backups are restored")
    skep("backup", "run")


# The first run also builds the releases and the machines.
@pytest.mark.timeout(3 * UPGRADED_S)
def test_used_cluster_survives_an_interrupted_upgrade(site: Site) -> None:
    create_cluster(site)
    use_cluster(site)
    check_users("v1")
    check_upgrade(site)
    check_users("v2")
    check_rollback(site)
    check_restores(site)
