"""Tests for finding the services that use images in the built-in registry."""

from __future__ import annotations

from skep.domain.rows.images import image_users
from skep.domain.spec.hooks import Hook
from skep.domain.spec.service import RunSpec, ServiceSpec, TaskSpec

WEB, TOOLS = (f"skep.internal/shop/{name}:1@sha256:{name[0] * 64}" for name in ("bead", "face"))


def test_image_users_include_task_and_pre_start_images() -> None:
    def service(name: str, run: RunSpec) -> ServiceSpec:
        return ServiceSpec(name=name, task=TaskSpec(run=run))

    step = Hook(command=("migrate",), image=TOOLS)
    users = image_users(
        [
            service("web", RunSpec(image=WEB, pre_start=(step,))),
            service("worker", RunSpec(image=WEB)),
            service("proxy", RunSpec(image="nginx")),
        ]
    )
    assert users == {
        f"shop/bead@sha256:{'b' * 64}": ("web", "worker"),
        f"shop/face@sha256:{'f' * 64}": ("web",),
    }
