"""Tests for `volumes_from`, and for volumes that are backed by a relative path."""

from __future__ import annotations

import pytest

from skep.domain.spec.service import StackSpec
from skep.stackfile import StackFileError
from tests.unit.stackfile.files import load

APP = "app: {image: a, volumes: ['www:/www', '/srv/keys:/keys:ro'], tmpfs: /tmp}"


def read(*services: str, volume: str = "") -> StackSpec:
    text = f"services: {{{', '.join(services)}}}\nvolumes: {{www: {{{volume}}}}}"
    return load(f"x-engine: docker\n{text}").spec


def test_mounts_are_inherited_transitively_and_own_mounts_win() -> None:
    stack = read(
        "backup: {image: c, volumes_from: ['web:ro']}",
        "web: {image: b, volumes_from: [app], volumes: ['/srv/web:/keys']}",
        APP,
    )
    mounts = {
        spec.name: {m.target: (m.source, m.is_read_only) for m in spec.task.run.mounts}
        for spec in stack.services
    }
    assert mounts["shop_web"] == {"/keys": ("/srv/web", False), "/www": ("shop_www", False)}
    assert mounts["shop_backup"] == {"/keys": ("/srv/web", True), "/www": ("shop_www", True)}
    order = [(item.service, item.on) for item in stack.dependencies]
    assert order == [("shop_backup", "shop_web"), ("shop_web", "shop_app")]


@pytest.mark.parametrize(
    ("entry", "other", "message"),
    [
        ("container:x", APP, "cannot refer to a container"),
        ("ap", APP, "undefined or disabled"),
        ("app:z", APP, "use 'ro' or 'rw'"),
        ("app", "app: {image: a}", "only its image declares"),
        ("app", "app: {image: a, volumes: [/data]}", "give it a name"),
        ("app", "app: {image: a, volumes_from: [web]}", "circular"),
    ],
)
def test_what_cannot_be_shared_is_rejected(entry: str, other: str, message: str) -> None:
    with pytest.raises(StackFileError, match=message):
        read(f"web: {{image: b, volumes_from: ['{entry}']}}", other)


def test_relative_device_is_rejected() -> None:
    with pytest.raises(StackFileError, match="mount the path directly"):
        read(APP, volume="driver_opts: {type: none, o: bind, device: ./www}")
