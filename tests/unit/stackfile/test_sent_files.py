"""Tests that local files that a service mounts read-only are uploaded to its tasks."""

from __future__ import annotations

import stat

from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import FileReference, MountKind
from skep.stackfile import ParsedStack, ReadOptions, StackText, read, stack_values

FILES = {
    "/srv/nginx.conf": (0o644, b"listen 80;"),
    "/srv/conf/init.sh": (0o755, b"#!/bin/sh\n"),
    "/srv/conf-init.sh": (0o644, b"another"),
    "/srv/key.pem": (0o600, b"secret"),
    "/srv/empty": (0o644, b""),
    "/srv/large": (0o644, b"x" * (1000 * 1024 + 1)),
}


def load(*volumes: str, warnings: list[str] | None = None) -> ParsedStack:
    """Load a stack with one service that has these mounts."""
    listed = "\n".join(f"      - {volume}" for volume in volumes)
    text = f"services:\n  web:\n    image: nginx\n    volumes:\n{listed}\n"
    options = ReadOptions(
        {},
        name="shop",
        directory="/srv",
        default_engine=DOCKER,
        open=lambda path: FILES[path][1],
        mode=lambda path: stat.S_IFREG | FILES[path][0] if path in FILES else stat.S_IFDIR,
        warn=(warnings if warnings is not None else []).append,
    )
    return read([StackText("a.yml", text)], options)


def test_read_only_file_mount_becomes_config() -> None:
    stack = load("./nginx.conf:/etc/nginx/nginx.conf:ro")
    (service,) = stack.spec.services
    (config,) = stack.configs
    assert (config.name, config.data) == ("shop_nginx.conf", b"listen 80;")
    assert service.task.run.mounts == ()
    assert service.task.run.configs == (
        FileReference(name="shop_nginx.conf", target="/etc/nginx/nginx.conf"),
    )
    values = stack_values(stack.spec, stack.origins, stack.undefined)
    assert values["configs"] == {"nginx.conf": {"file": "/srv/nginx.conf"}}


def test_private_file_becomes_secret() -> None:
    stack = load("{type: bind, source: ./key.pem, target: /key.pem, read_only: true}")
    assert [(secret.name, secret.data) for secret in stack.secrets] == [("shop_key.pem", b"secret")]
    assert not stack.configs


def test_scripts_stay_executable_and_names_stay_unique() -> None:
    stack = load("./conf/init.sh:/a:ro", "./conf-init.sh:/b:ro", "./conf/init.sh:/c:ro")
    (service,) = stack.spec.services
    uses = [
        (reference.name, reference.target, oct(reference.mode))
        for reference in service.task.run.configs
    ]
    assert uses == [
        ("shop_conf-init.sh", "/a", "0o555"),
        ("shop_conf-init.sh_2", "/b", "0o444"),
        ("shop_conf-init.sh", "/c", "0o555"),
    ]
    assert len(stack.configs) == 2


def test_other_mounts_remain_bind_mounts() -> None:
    warnings: list[str] = []
    volumes = "./folder:/a:ro", "./large:/b:ro", "./empty:/c:ro", "/srv/nginx.conf:/d:ro"
    stack = load(*volumes, "./nginx.conf:/e", warnings=warnings)
    (service,) = stack.spec.services
    assert [mount.target for mount in service.task.run.mounts] == ["/a", "/b", "/c", "/d", "/e"]
    assert {mount.kind for mount in service.task.run.mounts} == {MountKind.BIND}
    assert not stack.configs
    assert len(warnings) == 4
    assert warnings[-1] == (
        "a.yml:9:9: /srv/nginx.conf is a local path: it must exist on every node that runs a "
        "task; if tasks only read this file, add ':ro' to upload it to the nodes"
    )
