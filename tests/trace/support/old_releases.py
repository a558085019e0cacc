"""Writes stacks-0.4.0.xz. It must run on the code of 0.4.0; see tests/data/README.md."""

from __future__ import annotations

import lzma
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from skep import __version__
from skep.domain.messages.control import UpdateServiceRequest
from skep.domain.spec.order import Condition
from skep.manager.api.control.core.services import update_service
from skep.manager.database.store.core.snapshot import snapshot_chunks
from tests.trace.support.canaries import abort, cluster, web
from tests.trace.support.stacks import (
    CRASHING,
    OPT_IN,
    after,
    crash,
    db,
    roll_back,
    run,
    service,
    shop,
    workers,
)
from tests.trace.support.stage import Stage

Step = Callable[[Stage], object]


def deploy(*versions: int, store: str = "db", stalled: str = "", keep: bool = False) -> Step:
    """Return a deploy of web, which has canaries, of front, which follows it, and of api and db."""
    specs = (
        web(versions[0], replicas=1),
        service("front", versions[1]),
        service("api", versions[2]),
    )
    order = (after("front", "web", Condition.STARTED),)

    def step(stage: Stage) -> None:
        stack = shop(*specs, db(versions[3], store), dependencies=order)
        stage.deploy(stack, prune=True, keep_on_failure=keep)
        run(stage, stalled=(stalled,))

    return step


def update(version: int, stalled: str = "") -> Step:
    def step(stage: Stage) -> None:
        stage.update(service("api", version, update=OPT_IN))
        run(stage, stalled=(stalled,))

    return step


def deploy_with_docker(stage: Stage) -> None:
    labels = (("com.docker.stack.namespace", "shop"),)
    for version in (1, CRASHING, 3):
        for spec in (service(name, version, labels=labels) for name in ("api", "front")):
            if version == 1:
                stage.create(spec, "shop")
            else:
                request = UpdateServiceRequest(
                    request_id="r", ref=spec.name, spec=spec, stack="shop"
                )
                stage.store.commit(
                    partial(update_service, request=request, new_id=stage.env.ids.new_id)
                )
        run(stage, 60)


def fail_hotfix(stage: Stage) -> None:
    deploy(2, 2, CRASHING, 1, stalled="api")(stage)
    while (status := stage.stack().update) and not status.state.is_rollback:
        stage.work(workers(stage))
        stage.advance(1.0)


def end_watch(stage: Stage) -> None:
    stage.advance(700.0)


FIRST, CANARY, API = deploy(1, 1, 1, 1), deploy(2, 2, 1, 1), deploy(1, 1, 2, 1)
CASES: dict[str, tuple[Step, ...]] = {
    "first": (FIRST,),
    "canary": (FIRST, deploy(2, 2, 2, 1)),
    "starting canary": (FIRST, deploy(CRASHING, 2, 2, 1, stalled="web")),
    "hotfix": (FIRST, deploy(2, 2, 2, 1), deploy(2, 2, 3, 1)),
    "replaced canary": (FIRST, deploy(2, 2, 2, 1), deploy(3, 2, 3, 1)),
    "aborted canary": (FIRST, CANARY, deploy(2, 2, 3, 1), abort, run),
    "watched": (FIRST, API, deploy(1, 1, 3, 1)),
    "completed": (FIRST, API, deploy(1, 3, 3, 1), end_watch),
    "crashed": (FIRST, deploy(1, 1, 2, 1, keep=True), partial(crash, slot="api.1")),
    "rolled back": (FIRST, API, deploy(1, 3, 3, 1), roll_back),
    "rolled back to": (FIRST, API, deploy(1, 3, 3, 1), partial(roll_back, to=2)),
    "failed": (FIRST, API, deploy(1, 3, CRASHING, 1)),
    "paused": (FIRST, deploy(1, 2, CRASHING, 1, keep=True)),
    "fixed": (FIRST, deploy(1, 2, CRASHING, 1, keep=True), deploy(1, 2, 3, 1), end_watch),
    "partial": (FIRST, deploy(1, 1, CRASHING, 2)),
    "updating": (FIRST, API, update(3, stalled="api")),
    "failing update": (FIRST, API, update(CRASHING, stalled="api")),
    "overwritten update": (FIRST, update(2), deploy(1, 1, 3, 1), end_watch),
    "docker": (deploy_with_docker,),
    "renamed": (FIRST, deploy(1, 1, 1, 1, store="pg"), end_watch),
    "renaming": (FIRST, deploy(1, 1, 1, 1, store="pg", stalled="pg")),
    "suspended": (FIRST, CANARY, fail_hotfix),
}


def take_snapshot(steps: tuple[Step, ...]) -> list[bytes]:
    stage = cluster()
    for step in steps:
        step(stage)
    return list(snapshot_chunks(stage.store.database))


if __name__ == "__main__":
    assert __version__.startswith("0.4."), __version__
    snapshots = {name: take_snapshot(steps) for name, steps in CASES.items()}
    Path(sys.argv[1]).write_bytes(lzma.compress(msgspec.msgpack.encode(snapshots)))
