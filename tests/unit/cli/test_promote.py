"""Tests for `skep stack release` and `skep deploy --keep-images`."""

from __future__ import annotations

import pytest

from skep.domain.base import replace
from skep.domain.rows.images import Image
from skep.domain.rows.users import User, UserRole
from tests.support.inprocess.agents import Exit, Hold
from tests.support.inprocess.shell import Shell
from tests.unit.manager.workloads.images.rows import DIGEST, image


def deploy(shell: Shell, line: str, **images: str) -> int:
    services = (f"  {key}: {{image: '{name}', x-engine: docker}}\n" for key, name in images.items())
    return shell.skep(f"stack deploy {line} -c", shell.file("services:\n" + "".join(services)))


def image_of(shell: Shell, service: str) -> str:
    return shell.cluster.service(service).spec.task.run.image


def test_keep_images_requires_a_running_image(shell: Shell) -> None:
    assert deploy(shell, "prod", web="web:1") == 0
    assert deploy(shell, "prod --keep-images", web="web:2", worker="web:2") == 0, shell.err
    assert image_of(shell, "prod_web") == image_of(shell, "prod_worker") == "web:1"
    assert deploy(shell, "prod --keep-images", web="web:2", db="db:1") != 0
    assert "'prod_db' has no running image" in shell.err


@pytest.mark.slow
def test_promotion_maps_and_skips_services(shell: Shell) -> None:
    assert deploy(shell, "staging", front="web:2", db="db:2") == 0
    assert deploy(shell, "prod", web="web:1", db="db:1") == 0
    assert shell.skep("stack release staging prod --map web=front --skip db") == 0, shell.err
    runs = [shell.cluster.service(name).spec.task.run for name in ("prod_web", "staging_front")]
    assert runs[0].image_digest == runs[1].image_digest != ""
    assert image_of(shell, "prod_db") == "db:1"
    assert shell.skep("rollback -p prod") == 0
    assert image_of(shell, "prod_web") == "web:1"
    assert shell.cluster.service("prod_web").spec.task.run.image_digest


def test_unfinished_release_can_be_neither_promoted_nor_kept(shell: Shell) -> None:
    assert deploy(shell, "staging", web="web:1") == deploy(shell, "prod", web="web:1") == 0
    shell.cluster.agents.script("staging_web", Hold(), revision=2)
    assert deploy(shell, "staging -d", web="web:2") == 0
    assert shell.skep("stack release staging prod") != 0
    assert "it is being rolled out" in shell.err
    assert deploy(shell, "staging --keep-images", web="web:2") != 0
    assert "has not completed" in shell.err


@pytest.mark.slow
@pytest.mark.parametrize("stack", ["staging", "prod"])
def test_promotion_requires_access_to_both_stacks(shell: Shell, stack: str) -> None:
    assert deploy(shell, "staging", web="web:2") == deploy(shell, "prod", web="web:1") == 0
    user = User(id="dora", role=UserRole.DEPLOYER, stacks=(stack,), serials=("1",))
    shell.cluster.write(lambda tx: tx.create(user))
    shell.cluster.act_as("dora")
    assert shell.skep("stack release staging prod") != 0
    assert "cannot access" in shell.err


def test_lost_image_node_is_reported(shell: Shell) -> None:
    assert deploy(shell, "other", web="web:1") == 0
    row: Image = image("prod/web", *(shell.cluster.node(name).id for name in ("w1", "w2")))
    shell.cluster.write(lambda tx: tx.create(row))
    assert deploy(shell, "prod", web=f"skep.internal/prod/web@{DIGEST}") == 0, shell.err
    shell.cluster.kill_node("w1")
    assert shell.rows("image ls")[0]["copies"] == "1 of 2 (w1 is down)"
    shell.skep("why -p prod")
    assert "prod/web has reduced redundancy" in shell.out


def push(shell: Shell, name: str, letter: str) -> str:
    """Store an image as if it had been pushed, and return its reference."""
    row = image(name, shell.cluster.node("w1").id, digest=f"sha256:{letter * 64}")
    shell.cluster.write(lambda tx: tx.create(replace(row, pushed_at_ns=tx.now_ns)))
    return row.reference


def failed_images(shell: Shell) -> list[str]:
    return shell.cluster.write(lambda tx: [row.reference for row in tx.all(Image) if row.failure])


@pytest.mark.slow
def test_paused_service_update_marks_its_image(shell: Shell) -> None:
    old, new = push(shell, "prod/web", "a"), push(shell, "prod/web", "b")
    assert deploy(shell, "prod", web=old) == 0, shell.err
    shell.cluster.agents.script("prod_web", Exit(1), revision=2)
    assert shell.skep(f"service update prod_web --image {new} --update-failure-action pause") != 0
    assert failed_images(shell) == [new]


@pytest.mark.slow
def test_steps_keep_the_images_of_their_own_repositories(shell: Shell) -> None:
    def steps(line: str, *images: str) -> list[str]:
        hooks = ", ".join(f"{{image: '{name}', command: [run]}}" for name in images)
        text = f"services: {{web: {{image: 'web:1', x-engine: docker, pre_start: [{hooks}]}}}}"
        assert shell.skep(f"stack deploy {line} -c", shell.file(text)) == 0, shell.err
        return [step.image for step in shell.cluster.service("prod_web").spec.task.run.pre_start]

    steps("prod", "psql:1", "curl:1")
    assert steps("prod --keep-images", "curl:2", "psql:2") == ["curl:1", "psql:1"]
    assert steps("prod --keep-images", "psql:2", "redis:1") == ["psql:1", "redis:1"]


@pytest.mark.slow
@pytest.mark.parametrize("is_automatic", [False, True])
def test_rolled_back_migration_image_does_not_return(shell: Shell, is_automatic: bool) -> None:
    def release(line: str, name: str, level: str = "info") -> int:
        common = f"image: '{name}', x-engine: docker, environment: [LEVEL={level}]"
        after = "depends_on: {migrate: {condition: service_completed_successfully}}"
        text = f"""services:
          migrate: {{{common}, restart: 'no'}}
          web: {{{common}, {after}, pre_start: [{{command: [check]}}]}}"""
        return shell.skep(f"stack deploy {line} -c", shell.file(text))

    assert release("prod", "app:0") == release("staging", "app:1") == 0, shell.err
    if is_automatic:
        shell.cluster.agents.script("staging_web", Exit(1), revision=2)
        assert release("staging", "app:2") != 0
    else:
        assert release("staging", "app:2") == shell.skep("rollback -p staging") == 0, shell.err
        assert shell.skep("stack release staging prod") == 0, shell.err
        assert image_of(shell, "prod_migrate") == "app:1"
    assert release("staging --keep-images", "app:2", "debug") == 0, shell.err
    for key in ("migrate", "web", "web-pre-start-1"):
        assert image_of(shell, f"staging_{key}") == "app:1", key


def test_keep_images_does_not_rerun_a_failed_migration(shell: Shell) -> None:
    def release(line: str, name: str) -> int:
        common = f"image: '{name}', x-engine: docker"
        after = "depends_on: {migrate: {condition: service_completed_successfully}}"
        text = f"""
        volumes: {{data: {{}}}}
        services:
          migrate: {{{common}, restart: 'no', volumes: ['data:/data']}}
          web: {{{common}, {after}}}"""
        return shell.skep(f"stack deploy {line} -c", shell.file(text))

    old, new = push(shell, "prod/app", "a"), push(shell, "prod/app", "b")
    assert release("prod", old) == 0, shell.err
    shell.cluster.agents.script("prod_migrate", Exit(1, after_s=0.1), revision=2)
    assert release("prod", new) != 0
    assert (image_of(shell, "prod_migrate"), image_of(shell, "prod_web")) == (new, old)
    assert release("prod --keep-images", new) != 0
    assert "would run it again" in shell.err
