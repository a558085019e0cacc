"""A volume with two dumps and files is restored in place, in a preview and in a new cluster."""

from __future__ import annotations

from typing import Any

import pytest

from tests.backups.remedies import FILE, Stack, writer
from tests.support.dockerd import BUSYBOX, Dockerd, busybox_files, dockerd
from tests.support.local_cluster import LocalCluster, local_cluster
from tests.support.s3 import S3Server

FILES = {"first/file": "first", "second/file": "second", "upload": "photo"}
# A dump is loaded once its service listens on a port.
WEB = writer("./data", image=BUSYBOX, command="httpd -f", init=True, network_mode="none")
DUMP = {"x-backup": {"dump": f"cat {FILE}", "restore": f"cat > {FILE}"}}
DATABASES = {
    name: {**WEB, **DUMP, "volumes": [f"./data/{name}:/srv/data"]} for name in ("first", "second")
}


def prepare(engine: Dockerd) -> tuple[str, ...]:
    """Give an engine the image, and return the flags of a local cluster that uses it."""
    engine.make_image(BUSYBOX, busybox_files(), "ENV PATH=/bin")
    sizes = ("--managers=1", "--workers=1")
    return (*sizes, "--engine=docker", f"--docker-host={engine.url}")


def read_files(engine: Dockerd, volume: str) -> dict[str, str]:
    (root,) = engine.data.glob(f"volumes/**/{volume}/_data")
    paths = (path for path in root.rglob("*") if path.is_file())
    return {str(path.relative_to(root)): path.read_text().strip() for path in paths}


def test_several_dumps(s3: S3Server, tmp_path_factory: pytest.TempPathFactory) -> None:
    services = {"web": WEB, **DATABASES}
    home, key = tmp_path_factory.mktemp("old"), tmp_path_factory.mktemp("key") / "key"
    with dockerd() as engine, local_cluster(home, *prepare(engine), stack=None) as old:
        old.environ.update(s3.manager.environ)
        stack = Stack(old, "mix")
        stack.deploy(services, volumes={})
        [volume] = old.skep("volume", "ls", "-q").split()
        keys: dict[str, Any] = {"volumes": {}, "x-previews": {"allow": [f"volume:{volume}:ro"]}}
        stack.deploy(services, **keys)
        stack.shell("web", "echo photo > /srv/data/upload")
        for name in DATABASES:
            stack.shell(name, f"echo {name} > {FILE}; touch /srv/data/not-in-the-dump")
        stack.skep("backup", "destination", "set", "offsite", s3.url(), "--shared-credentials")
        stack.skep("backup", "policy", "--schedule=0 0 29 2 *", "--destination=offsite")
        key.write_text(old.skep("backup", "key"))
        stack.skep("backup", "run")
        assert [row["kind"] for row in old.rows("backup", "ls", volume)] == ["mixed"]

        stack.shell("web", "cd /srv/data; rm upload first/file; echo later | tee extra second/file")
        stack.skep("backup", "restore", volume, "-y")
        assert read_files(engine, volume) == FILES

        stack.declare({"web": WEB}, **keys)
        stack.skep(*stack.deploy_command, "--preview", "pr")
        to_preview = ("backup", "restore", volume, "--preview", "pr", "-y")
        assert "deploy it with that mount" in stack.fail(*to_preview)
        stack.declare(services, **keys)
        stack.skep(*stack.deploy_command, "--preview", "pr")
        stack.shell("first", f"echo production > {FILE}")
        stack.skep(*to_preview)
        assert read_files(engine, volume.replace("mix", "mix-pr")) == FILES
        assert read_files(engine, volume) == {**FILES, "first/file": "production"}

    new = LocalCluster(tmp_path_factory.mktemp("new"))
    new.environ.update(s3.manager.environ)
    stack = Stack(new, "mix")
    with dockerd() as engine:
        try:
            flags = (f"--key-file={key}", *prepare(engine))
            output = stack.skep("cluster", "restore", s3.url(), *flags)
            assert read_files(engine, volume) == FILES
            stack.follow(output, "cluster resume")
            stack.skep("backup", "run", "mix")
        finally:
            new.down()
