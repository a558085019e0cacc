"""Builds, releases and promotions run exactly the intended images."""

from __future__ import annotations

import contextlib
import os
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.compose.cluster import Cluster, Project, create_cluster
from tests.support.distribution import Distribution, distribution
from tests.support.dockerd import BUSYBOX, busybox_files
from tests.support.images import image_of
from tests.support.local_cluster import eventually
from tests.support.registry import Registry, served
from tests.support.servers import DEADLINE_S

SLEEP = "command: [sleep, '10000'], stop_signal: SIGKILL"
DOCKERFILE = f"FROM {BUSYBOX}\nCOPY version /version\n"


def version(project: Project, service: str) -> str:
    """Return the content of /version in a service's task."""
    return project.skep("exec", f"service/{service}", "--", "cat", "/version").strip()


def test_concurrent_checkouts_deploy_their_own_code(cluster: Cluster) -> None:
    stack = f"""
services:
  base: {{build: base, image: app-base, {SLEEP}}}
  web: {{build: web, image: app, {SLEEP}}}
  worker: {{image: app, {SLEEP}}}
  slow: {{build: slow, {SLEEP}}}
"""
    files = {"compose.yaml": stack, "base/Dockerfile": DOCKERFILE}
    files["web/Dockerfile"] = "FROM app-base\nLABEL role=web\n"
    # Each build waits until the test removes the file, so that both runs overlap.
    wait = "touch /waiting; while test -e /waiting; do sleep 0.1; done"
    checkouts = {}
    for name in ("race-a", "race-b"):
        slow = f'FROM {BUSYBOX}\nRUN ["sh", "-c", "{wait}; echo {name}"]\n'
        own_files = {"base/version": name, "slow/Dockerfile": slow}
        checkouts[name] = cluster.project(name, files | own_files)

    def remove_file(container: str, program: str = "rm") -> bool:
        result = cluster.client.run("docker", "exec", container, program, "/waiting")
        return result.returncode == 0

    def waiting_builds() -> list[str]:
        containers = cluster.client.run("docker", "ps", "-q").stdout.decode().split()
        waiting = [container for container in containers if remove_file(container, "ls")]
        return waiting if len(waiting) == len(checkouts) else []

    with ThreadPoolExecutor() as pool:
        runs = [
            pool.submit(project.skep, "deploy", "-p", name) for name, project in checkouts.items()
        ]
        for container in eventually(waiting_builds, DEADLINE_S, "both builds are running"):
            remove_file(container)
        for run in runs:
            run.result()
    for name, project in checkouts.items():
        assert [version(project, f"{name}_{key}") for key in ("base", "web", "worker")] == [
            name
        ] * 3
        project.skep("stack", "rm", name)


def test_shared_build_is_built_and_sent_once(cluster: Cluster) -> None:
    services = "".join(f"  {key}: {{build: ., {SLEEP}}}\n" for key in ("a", "b", "c"))
    files = {"compose.yaml": f"services:\n{services}", "Dockerfile": DOCKERFILE}
    project = cluster.project("shared", files | {"version": os.urandom(8).hex()})
    output = project.skep("deploy", "-p", "shared")
    assert "built 1 image" in output
    assert output.count("uploaded in") == 1
    rows = [row for row in project.rows("image", "ls") if row["name"].startswith("shared/")]
    assert [row["services"] for row in rows] == [["shared_a"], ["shared_b"], ["shared_c"]]
    assert len({row["digest"] for row in rows}) == 1
    assert "is up to date at revision 1: 3 services" in project.skep("deploy", "-p", "shared")
    project.skep("stack", "rm", "shared")


def test_plan_rollback_and_promotion_release_the_intended_image(cluster: Cluster) -> None:
    def files(number: int, level: str = "info") -> dict[str, str]:
        service = f"{{build: ., environment: {{LEVEL: {level}}}, {SLEEP}}}"
        return {"compose.yaml": f"services: {{web: {service}}}", "version": str(number)}

    project = cluster.project("staging", {"Dockerfile": DOCKERFILE, **files(1)})
    assert "new image from source" in project.skep(
        "plan", "--run-commands", "-p", "staging", codes=(8,)
    )
    project.skep("deploy", "-p", "staging")
    assert "nothing would change" in project.skep("plan", "--run-commands", "-p", "staging")
    project.write(files(2))
    assert "new image from source" in project.skep(
        "plan", "--run-commands", "-p", "staging", codes=(8,)
    )
    project.skep("deploy", "-p", "staging")
    project.skep("rollback", "-p", "staging")
    project.write(files(2, "debug"))
    assert "was rolled back" in project.run("deploy", "-p", "staging", "--no-build").stdout
    project.skep("deploy", "-p", "staging", "--keep-images")
    assert version(project, "staging_web") == "1"
    project.skep("stack", "release", "staging", "prod", "-c", "compose.yaml")
    assert version(project, "prod_web") == "1"
    project.skep("deploy", "-p", "staging", "--build-only")
    project.skep("deploy", "-p", "staging", "--no-build")
    project.skep("stack", "release", "staging", "prod")
    assert version(project, "prod_web") == "2"
    project.skep("stack", "rm", "staging", "prod")


def test_promoted_image_outlives_its_source_and_can_be_pushed_again(tmp_path: Path) -> None:
    stack = f"services: {{web: {{build: ., {SLEEP}}}}}"
    with create_cluster(tmp_path) as cluster:
        files = {"compose.yaml": stack, "Dockerfile": DOCKERFILE, "version": "1"}
        project = cluster.project("app", files)
        # The manager never gets the image.
        project.skep("node", "update", "--availability", "drain", "n1")
        project.skep("deploy", "-p", "staging")
        project.skep("stack", "release", "staging", "prod", "-c", "compose.yaml")
        project.skep("stack", "rm", "staging")
        (image,) = (row for row in project.rows("image", "ls") if row["name"] == "staging/web")
        remove = ("image", "rm", f"staging/web@{image['digest']}")
        eventually(lambda: project.run(*remove).returncode == 0, DEADLINE_S, "the image is unused")
        project.skep("service", "scale", "prod_web=2")
        assert [row["copies"] for row in project.rows("image", "ls")] == ["2 of 2"]

        for node in cluster.nodes[1:]:
            node.power_off()
        project.skep("node", "update", "--availability", "active", "n1")

        def is_reported() -> bool:
            return "prod/web is on no live node" in project.skep("stack", "ps", "prod")

        eventually(is_reported, DEADLINE_S, "the tasks say why they cannot start")
        project.skep("deploy", "-p", "prod")
        assert version(project, "prod_web.1") == "1"
        assert project.rows("image", "ls")[0]["nodes"] == ["n1"]


def test_generated_file_with_pull_interval_and_uncached_stage(cluster: Cluster) -> None:
    def push(text: str) -> str:
        return registry.put(
            "app", "1", image_of((busybox_files(),), Env=["PATH=/bin", f"RELEASE={text}"])
        )

    def deploy(policy: str) -> tuple[str, str]:
        project.write({".env": f"POLICY={policy}"})
        project.skep("deploy")
        output = project.skep("exec", "web", "--", "sh", "-c", "echo $RELEASE $GREETING")
        return output.strip(), version(project, "generated_built")

    with contextlib.ExitStack() as resources:
        registry: Registry = cluster.manager.call(resources.enter_context, served(Registry()))
        stack = f"""\
%YAML 1.1
--- !!map
services:
  web: {{image: !!str "{push("a")}", pull_policy: $POLICY, {SLEEP}}}
  built: {{build: {{context: ., no_cache_filter: [last]}}, {SLEEP}}}
---
services:
  web:
    environment: {{GREETING: !!binary e3sgLkhpIH19}}
    deploy: {{placement: {{constraints: [node.role==manager]}}, restart_policy: {{window: 1d}}}}
"""
        dockerfile = f"FROM {BUSYBOX} AS last\nRUN cat /proc/sys/kernel/random/uuid >/version\n"
        project = cluster.project("generated", {"compose.yaml": stack, "Dockerfile": dockerfile})
        first = deploy("daily")
        push("b")
        second = deploy("daily")
        assert first[0] == second[0] == "a {{ .Hi }}"
        assert first[1] != second[1]
        assert deploy("every_1ms")[0] == "b {{ .Hi }}"
        project.skep("stack", "rm", "generated")


def test_up_runs_the_image_that_build_has_built(cluster: Cluster) -> None:
    dockerfile = f"""FROM {BUSYBOX}
ARG EDITION=free
RUN echo $EDITION $(cat /proc/sys/kernel/random/uuid) >/version
"""
    stack = f"services: {{web: {{build: ., {SLEEP}}}}}"
    project = cluster.project("flags", {"compose.yaml": stack, "Dockerfile": dockerfile})

    def build(*flags: str) -> str:
        project.skep("build", *flags)
        run = ("docker", "run", "--rm", "--network", "none", "flags-web", "cat", "/version")
        return cluster.client.run(*run).stdout.decode().strip()

    def up(*flags: str) -> str:
        project.skep("up", "-d", *flags)
        return version(project, "flags_web")

    first = build()
    assert "is not deployed" in project.skep("ps")
    assert up("--no-build") == first
    uncached = build("--no-cache", "--progress", "plain")
    assert up() == uncached != first
    paid = build("--build-arg", "EDITION=paid", "-q")
    assert paid.startswith("paid ")
    assert up() == up() == paid
    assert "nothing would change" in project.skep("plan", "--run-commands")
    assert up("--build") == up() == uncached
    build("--build-arg", "EDITION=trial")
    output = project.skep("down", "-y", "--rmi", "local")
    assert output.count("flags/web@sha256:") == 1
    assert "kept the images of flags/web" in output
    assert up() == uncached
    project.skep("stack", "rm", "flags")


def test_build_flags_apply_to_all_services_with_that_image(cluster: Cluster) -> None:
    dockerfile = f"FROM {BUSYBOX}\nARG EDITION=free\nRUN echo $EDITION >/version\n"
    service = f"{{image: twins-local, build: ., {SLEEP}}}"
    stack = f"services: {{web: {service}, worker: {service}}}"
    project = cluster.project("twins", {"compose.yaml": stack, "Dockerfile": dockerfile})
    project.skep("build", "--build-arg", "EDITION=paid", "web")
    project.skep("up")
    assert version(project, "twins_web") == version(project, "twins_worker") == "paid"
    project.skep("stack", "rm", "twins")


def test_remembered_flags_are_reported_only_for_what_is_built(cluster: Cluster) -> None:
    service = f"{{build: {{args: [NAME=%s]}}, {SLEEP}}}"
    stack = f"services: {{web: {service % 'web'}, worker: {service % 'worker'}}}"
    dockerfile = f"FROM {BUSYBOX}\nARG NAME\nARG EDITION\n"
    project = cluster.project("apart", {"compose.yaml": stack, "Dockerfile": dockerfile})
    project.skep("build", "--build-arg", "EDITION=paid", "worker")
    assert "building worker" not in project.skep("build", "web")
    assert "building worker with --build-arg EDITION" in project.skep(
        "plan", "--run-commands", "worker", codes=(8,)
    )


def test_build_pulls_base_images_and_push_reaches_the_registry(
    cluster: Cluster, tmp_path: Path
) -> None:
    def publish(text: str) -> None:
        image = image_of((busybox_files(),), Env=["PATH=/bin", f"RELEASE={text}"])
        cluster.client.call(registry.push_image, "base", "1", image)

    with contextlib.ExitStack() as resources:
        registry: Distribution = cluster.client.call(
            resources.enter_context, distribution(tmp_path)
        )
        publish("a")
        base, image = f"{registry.server}/base:1", f"{registry.server}/app:2"
        stack = f"services: {{web: {{build: ., image: '{image}', {SLEEP}}}}}"
        dockerfile = f"FROM {base}\nRUN echo $RELEASE >/version\n"
        project = cluster.project("bases", {"compose.yaml": stack, "Dockerfile": dockerfile})
        assert "failed to push" in project.skep("push", codes=(1,))
        project.skep("push", "--ignore-push-failures")
        project.skep("build")
        publish("b")
        project.skep("build", "--pull")
        project.skep("up", "-d")
        assert version(project, "bases_web") == "b"
        project.skep("push")
        cluster.client.execute("docker", "rmi", image)
        cluster.client.execute("docker", "pull", image)
        project.skep("stack", "rm", "bases")
