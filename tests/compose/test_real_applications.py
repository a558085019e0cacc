"""Gitea, Prometheus and Wagtail through a deploy, an update, a rollback and a drain.

The Compose files use the patterns of each project's documentation, and no Skep-specific keys.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from skep.cli.errors import Exit
from tests.compose.application_images import PYTHON, build_archive
from tests.compose.cluster import Cluster, Project, create_cluster
from tests.support.local_cluster import eventually
from tests.support.servers import DEADLINE_S

pytestmark = pytest.mark.timeout(1200)

GITEA = """
networks:
  forge: {external: false}
services:
  server:
    image: gitea/gitea:1.25
    container_name: gitea
    restart: always
    environment:
      - GITEA__database__DB_TYPE=postgres
      - GITEA__database__HOST=gitea-db:5432
      - GITEA__database__NAME=forge
      - GITEA__database__USER=forge
      - GITEA__database__PASSWD=example
      - GITEA__security__INSTALL_LOCK=true
      - GITEA__ui__DEFAULT_THEME=${THEME}
    networks: [forge]
    volumes:
      - ./gitea:/data
      - /etc/localtime:/etc/localtime:ro
    ports: ["18301:3000"]
    healthcheck:
      test: curl -fsS http://gitea:3000/api/healthz
      interval: 5s
      start_period: 3m
    depends_on: [db]
  db:
    image: postgres:17
    container_name: gitea-db
    restart: always
    environment: [POSTGRES_USER=forge, POSTGRES_PASSWORD=example]
    networks: [forge]
    volumes:
      - ./postgres:/var/lib/postgresql/data
"""

PROMETHEUS = """
services:
  prometheus:
    image: prom/prometheus:latest
    container_name: metrics.internal
    restart: unless-stopped
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - ./data:/prometheus
    healthcheck:
      test: wget -q -O /dev/null http://prometheus:9090/-/ready
      interval: 5s
      start_period: 1m
  proxy:
    image: nginx:1.29
    restart: unless-stopped
    ports: ["18302:80"]
    volumes:
      - ./proxy.conf:/etc/nginx/conf.d/default.conf
    links: ["prometheus:backend"]
"""
SCRAPE_CONFIG = """
global: {scrape_interval: 1s}
rule_files: [rules/*.yml]
scrape_configs:
  - job_name: self
    static_configs: [{targets: ["metrics.internal:9090"]}]
"""
RULE = "groups: [{{name: release, interval: 1s, rules: [{{record: release, expr: vector({})}}]}}]"

WAGTAIL = """
x-app: &app
  build: .
  environment: {DJANGO_SETTINGS_MODULE: release}
  volumes:
    - ./media:/app/media
services:
  migrate:
    <<: *app
    command: python3 manage.py migrate --no-input
    depends_on:
      db: {condition: service_healthy}
  web:
    <<: *app
    command: python3 -m gunicorn --bind 0.0.0.0:8000 --timeout 300 cms.wsgi
    restart: unless-stopped
    ports: ["18303:8000"]
    depends_on:
      migrate: {condition: service_completed_successfully}
  setup:
    <<: *app
    command: sh -c 'mkdir -p media/uploads && echo ready > media/uploads/status'
  db:
    image: postgres:17
    restart: unless-stopped
    environment: {POSTGRES_PASSWORD: example}
    volumes:
      - ./pgdata:/var/lib/postgresql/data
    healthcheck:
      test: pg_isready -h db
      interval: 5s
      start_period: 2m
"""
WAGTAIL_DOCKERFILE = f"""
FROM {PYTHON}
WORKDIR /app
RUN python3 -m compileall -q /opt/site/django /opt/site/wagtail -x project_template \\
    && python3 -c 'from wagtail.bin.wagtail import main; main()' start cms .
COPY release.py .
"""
WAGTAIL_SETTINGS = """
from cms.settings.dev import *
INSTALLED_APPS = [*INSTALLED_APPS, "django.contrib.postgres"]
MEDIA_URL = "/media-{version}/"
DATABASES = {{"default": {{
    "ENGINE": "django.db.backends.postgresql",
    "HOST": "db", "NAME": "postgres", "USER": "postgres", "PASSWORD": "example",
}}}}
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A dedicated cluster, because the tests drain its nodes."""
    archive = build_archive()
    directory: Path = tmp_path_factory.mktemp("applications")
    with create_cluster(directory) as cluster:
        for machine in (*cluster.nodes, cluster.client):
            machine.execute("docker", "load", stdin=archive)
        yield cluster


def fetch(cluster: Cluster, port: int, path: str, *options: str) -> str:
    """Return the body of a successful response, or ""."""
    url = f"http://{cluster.manager.address}:{port}{path}"
    result = cluster.client.run("curl", "--fail", "--silent", "--max-time", "60", *options, url)
    return "" if result.returncode else result.stdout.decode()


def wait_for(is_true: Callable[[], bool]) -> None:
    eventually(is_true, DEADLINE_S, is_true.__name__)


def running_nodes(project: Project, service: str) -> list[str]:
    rows = project.rows("service", "ps", service)
    return [row["node"] for row in rows if row["state"] == "running"]


def drain_and_reactivate(project: Project, service: str, stack: str) -> None:
    """Drain the node that stores a service's data. The service must not start without the data."""
    [node] = running_nodes(project, service)
    print(project.skep("node", "update", "--availability", "drain", node))
    wait_for(lambda: not running_nodes(project, service))
    assert node in project.run("why", service).stdout
    project.skep("node", "update", "--availability", "active", node)
    wait_for(lambda: running_nodes(project, service) == [node])
    project.skep("service", "wait", "-p", stack)


def test_gitea(cluster: Cluster) -> None:
    project = cluster.project("forge", {"compose.yaml": GITEA, ".env": "THEME=gitea-light"})
    print(project.skep("plan", codes=(Exit.CHANGES,)), project.skep("deploy"))
    account = ("--username", "anna", "--password", "example-1234", "--email", "anna@example.test")
    create_user = ("gitea", "admin", "user", "create", "--must-change-password=false", *account)
    project.skep("exec", "-u", "git", "server", *create_user, "-c", "/data/gitea/conf/app.ini")

    def post(path: str, **body: object) -> None:
        options = ("-u", "anna:example-1234", "--json", json.dumps(body))
        assert fetch(cluster, 18301, f"/api/v1/{path}", *options)

    def check(theme: str, *files: str) -> None:
        """Gitea finds the repository in the database, and reads the files from its directory."""
        wait_for(lambda: f"theme-{theme}" in fetch(cluster, 18301, "/anna/notes"))
        for name in files:
            assert fetch(cluster, 18301, f"/anna/notes/raw/branch/main/{name}") == name

    post("user/repos", name="notes", auto_init=True, default_branch="main")
    post("repos/anna/notes/contents/first", content=base64.b64encode(b"first").decode())
    check("gitea-light", "first")

    project.write({".env": "THEME=gitea-dark"})
    project.skep("deploy")
    check("gitea-dark", "first")
    post("repos/anna/notes/contents/second", content=base64.b64encode(b"second").decode())

    # Skep asks for confirmation before an earlier version gets data that a later version wrote.
    project.skep("rollback", "--force", "-p", "forge")
    check("gitea-light", "first", "second")

    drain_and_reactivate(project, "forge_db", "forge")
    check("gitea-light", "first", "second")
    project.skep("stack", "rm", "forge")


def test_prometheus(cluster: Cluster) -> None:
    files = {
        "compose.yaml": PROMETHEUS,
        "prometheus/prometheus.yml": SCRAPE_CONFIG,
        "prometheus/rules/release.yml": RULE.format(1),
        "proxy.conf": "server { listen 80; location / { proxy_pass http://backend:9090; } }",
    }
    project = cluster.project("monitoring", files)

    def query(expression: str) -> str:
        body = fetch(cluster, 18302, "/api/v1/query", "--data-urlencode", f"query={expression}")
        results = json.loads(body)["data"]["result"] if body else []
        return str(results[0]["value"][1]) if results else ""

    print(project.skep("plan", codes=(Exit.CHANGES,)), project.skep("deploy"))
    wait_for(lambda: (query("up"), query("release")) == ("1", "1"))

    project.write({"prometheus/rules/release.yml": RULE.format(2)})
    project.skep("deploy")
    wait_for(lambda: query("release") == "2")
    assert query("min_over_time(release[1h])") == "1"

    project.skep("rollback", "--force", "-p", "monitoring")
    wait_for(lambda: query("release") == "1")

    drain_and_reactivate(project, "monitoring_prometheus", "monitoring")
    wait_for(lambda: query("max_over_time(release[1h])") == "2")
    project.skep("stack", "rm", "monitoring")


def test_wagtail(cluster: Cluster) -> None:
    files = {
        "compose.yaml": WAGTAIL,
        "Dockerfile": WAGTAIL_DOCKERFILE,
        "release.py": WAGTAIL_SETTINGS.format(version=1),
    }
    project = cluster.project("cms", files)

    def check(version: int) -> None:
        """The home page comes from the database, and the file from the shared directory."""
        wait_for(lambda: fetch(cluster, 18303, f"/media-{version}/uploads/status") == "ready\n")
        wait_for(lambda: "Bakery" in fetch(cluster, 18303, "/"))

    print(project.skep("plan", codes=(Exit.CHANGES,)), project.skep("deploy"))
    rename = "from wagtail.models import Page; Page.objects.filter(depth=2).update(title='Bakery')"
    project.skep("run", "--rm", "web", "python3", "manage.py", "shell", "-c", rename)
    check(1)

    project.write({"release.py": WAGTAIL_SETTINGS.format(version=2)})
    project.skep("deploy", "-m", "Move the media URL")
    check(2)
    assert "Move the media URL" in project.skep("history", "-p", "cms")

    project.skep("rollback", "--force", "-p", "cms")
    check(1)

    drain_and_reactivate(project, "cms_web", "cms")
    check(1)
    project.skep("stack", "rm", "cms")
