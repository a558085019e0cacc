"""Automatic image updates, against the Distribution registry and a real Docker engine."""

from __future__ import annotations

from pathlib import Path

from skep.cli.context import userfile
from skep.client import sync
from skep.domain.rows.updates import UpdateState
from skep.domain.spec.auto_update import AutoUpdateSpec
from skep.domain.spec.service import DOCKER, RunSpec, ServiceSpec, StackSpec, TaskSpec
from tests.gitops.registries import check, cluster, messages, push_version, registry
from tests.support.distribution import Distribution
from tests.support.local_cluster import LocalCluster, eventually

__all__ = ["cluster", "messages", "registry"]


# The next scheduled time is up to a minute away.
WITHIN_S = 180.0
STACK = """
name: shop
x-release-watch: 0s
services:
  web: &app
    image: {server}/web:latest
    command: [sh, -c, "grep -qv bad /version && exec sleep 1000"]
    stop_grace_period: 1s
    restart: always
    network_mode: host
    volumes: ["./motd:/motd:ro"]
    x-auto-update: {{schedule: "* * * * *", stable_for: 0s}}
  worker:
    <<: *app
    pre_start: [{{command: [cat, /version]}}]
    x-auto-update: {{schedule: "* * * * *", stable_for: 0s, accept_risk: true}}
  db:
    <<: *app
    image: {server}/db:latest
    volumes: ["data:/data"]
volumes: {{data: }}
"""


def test_tag_is_followed_through_a_bad_image_and_its_fix(
    cluster: LocalCluster, registry: Distribution, messages: list[dict[str, str]], tmp_path: Path
) -> None:
    def push(version: str, s390x: str = "1") -> None:
        push_version(registry, "web", "latest", version, s390x)
        push_version(registry, "db", "latest", "2, with another C library")
        check(cluster, "shop")

    def wait_for(revision: int, state: UpdateState) -> None:
        def has_ended() -> bool:
            stack = cluster.sdk.stacks.get("shop")
            return (stack.revision, stack.update and stack.update.state) == (revision, state)

        eventually(has_ended, WITHIN_S, f"revision {revision} is {state.value}")

    def read(service: str, path: str = "/version") -> str:
        return cluster.skep("exec", f"service/shop_{service}", "cat", path).strip()

    def describe() -> str:
        return cluster.run("image", "outdated", "shop", within_s=WITHIN_S).stdout

    file = tmp_path / "compose.yaml"
    file.write_text(STACK.format(server=registry.server))
    (tmp_path / "motd").write_text("hello")
    for repository in ("web", "db"):
        push_version(registry, repository, "latest", "1")
    first = cluster.run("deploy", "-c", str(file), within_s=WITHIN_S)
    assert first.returncode == 0, first.stderr
    assert "only notifies for db: db has writable storage" in first.stderr

    push("2")
    wait_for(2, UpdateState.COMPLETED)
    assert [read(name) for name in ("web", "worker", "db")] == ["2", "2", "1"]
    assert read("web", "/motd") == "hello"
    assert "automatic update of" in cluster.skep("history", "-p", "shop")
    assert "automatic update only notifies: shop_db has writable storage" in describe()
    cluster.skep("deploy", "-c", str(file))
    assert (cluster.sdk.stacks.get("shop").revision, read("web")) == (2, "2")

    push("bad")
    wait_for(4, UpdateState.ROLLBACK_COMPLETED)
    assert (read("web"), read("worker")) == ("2", "2")
    title = "Release of stack shop failed and was rolled back"
    eventually(lambda: any(title in str(item) for item in messages), WITHIN_S, "it is reported")
    push("bad", s390x="2")
    skipped = "automatic update is skipped: this image failed or was rolled back in revision 3"
    eventually(lambda: describe().count(skipped) == 2, WITHIN_S, "the image is skipped")
    plan = cluster.run("plan", "-c", str(file), "--pull", "always")
    assert "failed or was rolled back in revision 3" in plan.stdout + plan.stderr

    push("3")
    wait_for(5, UpdateState.COMPLETED)
    assert [read(name) for name in ("web", "worker", "db")] == ["3", "3", "1"]


def test_update_needs_the_permissions_of_its_deployer(
    cluster: LocalCluster, registry: Distribution, messages: list[dict[str, str]], tmp_path: Path
) -> None:
    file, identity = tmp_path / "anna.skep", tmp_path / "anna"
    cluster.skep("user", "create", "anna", "--role=deployer", "--stack=blog", f"--file={file}")
    userfile.install_identity(identity, userfile.read(file))
    push_version(registry, "blog", "latest", "1")
    task = TaskSpec(run=RunSpec(image=f"{registry.server}/blog"), engine=DOCKER)
    settings = AutoUpdateSpec(schedule="* * * * *", stable_for_ns=0, accept_risk=True)
    web = ServiceSpec(name="blog_web", task=task, replicas=0, auto_update=settings)
    addresses = [node.control_address for node in cluster.sdk.nodes.list() if node.control_address]
    with sync.connect(addresses, identity=str(identity)) as anna:
        anna.stacks.deploy(StackSpec(name="blog", services=(web,), watch_ns=0))

    push_version(registry, "blog", "latest", "2")
    check(cluster, "blog")
    eventually(lambda: cluster.sdk.stacks.get("blog").revision == 2, WITHIN_S, "it is updated")
    assert cluster.sdk.stacks.history("blog")[0].author == "deployer anna (ImageUpdate of blog)"

    cluster.skep("user", "rm", "anna")
    push_version(registry, "blog", "latest", "3")
    check(cluster, "blog")
    title = "Automatic update of service blog_web failed"
    eventually(lambda: any(title in str(item) for item in messages), WITHIN_S, "it is reported")
    assert "deployer anna has been removed" in check(cluster, "blog")[1]["auto_update_details"]
    assert cluster.sdk.stacks.get("blog").revision == 2
