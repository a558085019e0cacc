"""What relative mounts become, from the files on disk to the stored spec."""

from __future__ import annotations

import os
import random
import stat
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from skep import stackfile
from skep.client.adapters.stackfiles import Sources, load, read
from skep.domain import bundles
from skep.domain.base import VolumeId, replace
from skep.domain.messages.control import DeployStackRequest
from skep.domain.options.docker import service_from_docker, service_to_swarm_view
from skep.domain.partial_deploy import select_services
from skep.domain.project import PROJECT_ATTRIBUTE, UNPRIVILEGED, volume_name
from skep.domain.rows.objects import Config, Secret, Volume
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import Mount, MountKind, ProjectMount, content_of
from skep.errors import CallError, Rejected
from skep.manager.api.control.core.services import update_service
from skep.manager.api.control.core.stacks import deploy_stack
from skep.manager.workloads.authorization.core.previews.boundary import can_write
from skep.stackfile import ReadOptions, StackText, stack_values
from skep.ui.stacks import scan_uploads
from skep.worker.engine.docker.core.project import as_read_only
from tests.unit.manager.api.control.deployers import World, deployment, spec, update_request
from tests.unit.manager.api.control.project_mounts import deploy, mounts, parse, unpack
from tests.unit.manager.build import node


def test_read_only_file_is_a_secret_and_only_a_change_updates_the_service(tmp_path: Path) -> None:
    world, spec = World(), "./app.ini:/app.ini:ro"
    (tmp_path / "app.ini").write_text("one")
    first = deploy(world, parse(tmp_path, spec))
    assert [mount.kind for mount in mounts(first)] == [MountKind.TMPFS]
    assert first.stack.spec.services[0].task.run.configs == ()
    assert deploy(world, parse(tmp_path, spec)).unchanged == ("app_web",)
    (tmp_path / "app.ini").chmod(0o755)
    assert deploy(world, parse(tmp_path, spec)).updated == ("app_web",)


def test_content_that_cannot_be_shipped_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "large").touch()
    os.truncate(tmp_path / "large", bundles.CONTENT_LIMIT_BYTES + 1)
    os.mkfifo(tmp_path / "fifo")
    problems = {"app.yml": "does not exist", "large": "32 MiB", "fifo": "not a regular file"}
    for name, problem in problems.items():
        with pytest.raises(CallError, match=problem):
            deploy(World(), parse(tmp_path, f"./{name}:/x:ro"))


def test_link_out_of_the_project_is_not_shipped(tmp_path: Path) -> None:
    (tmp_path / "private").write_text("key")
    (tmp_path / "project").mkdir()
    (tmp_path / "project/link").symlink_to("../private")
    (local,) = parse(tmp_path / "project", "./link:/x:ro").local_paths
    assert (local.state.value, local.bundle, local.digest) == ("outside", b"", b"")


def test_volume_stays_when_its_parent_is_mounted_from_another_checkout(tmp_path: Path) -> None:
    world = World()
    (logs,) = mounts(deploy(world, parse(tmp_path / "a", "./data/logs:/logs")))
    parent, nested = mounts(deploy(world, parse(tmp_path / "b", "./data:/data")))
    assert (nested.source, nested.target) == (logs.source, "/data/logs")
    assert parent.kind is MountKind.VOLUME
    assert parent.source != logs.source


def test_absolute_bind_mount_is_unchanged(tmp_path: Path) -> None:
    world, old = World(), parse(tmp_path / "a", "/home/anna/app/data:/data")
    deploy(world, old)
    response = deploy(world, parse(tmp_path / "b", "./data:/data"))
    assert response.unchanged == ("app_web",)
    assert mounts(response) == old.services[0].task.run.mounts


def test_private_empty_and_similarly_named_files_are_shipped_separately(tmp_path: Path) -> None:
    (tmp_path / "conf").mkdir()
    files = {"conf/init.sh": b"one", "conf-init.sh": b"two", "empty": b""}
    for name, data in files.items():
        (tmp_path / name).write_bytes(data)
    (tmp_path / "conf/init.sh").chmod(0o700)
    volumes = (f"./{name}:/{number}:ro" for number, name in enumerate((*files, "conf/init.sh")))
    world = World()
    response = deploy(world, parse(tmp_path, *volumes, f"{tmp_path}/empty:/absolute:ro"))
    *copies, absolute = mounts(response)
    entries = [entry for mount in copies for entry in as_read_only(unpack(world, mount), 0)]
    assert [(entry.data, stat.S_IMODE(entry.mode)) for entry in entries] == [
        (b"one", 0o755),
        (b"two", 0o644),
        (b"", 0o644),
        (b"one", 0o755),
    ]
    assert len(world.tables.all(Secret)) == len(files)
    assert not world.tables.all(Config)
    assert (absolute.kind, absolute.project) == (MountKind.BIND, None)
    values: Any = stack_values(response.stack.spec)
    assert values["services"]["web"]["volumes"][0]["source"] == "./conf/init.sh"


def test_seed_of_a_removed_volume_does_not_return(tmp_path: Path) -> None:
    world = World()
    (tmp_path / "data").mkdir()
    (tmp_path / "data/seed").write_text("one")
    (mount,) = mounts(deploy(world, parse(tmp_path, "./data:/data")))
    deploy(world, parse(tmp_path))
    world.transact(lambda tx: tx.remove(Volume, tx.named(Volume, mount.source).id))
    assert content_of(mounts(deploy(world, parse(tmp_path / "other", "./data:/data")))) == ()


def test_copy_made_writable_elsewhere_is_the_seed_and_a_rollback_restores_it(
    tmp_path: Path,
) -> None:
    world = World()
    (tmp_path / "app.ini").write_text("one")
    first = deploy(world, parse(tmp_path, "./app.ini:/app.ini:ro"))
    (volume,) = mounts(deploy(world, parse(tmp_path / "other", "./app.ini:/app.ini")))
    assert (volume.kind, volume.subpath) == (MountKind.VOLUME, "app.ini")
    assert [entry.data for entry in unpack(world, volume)] == [b"one"]

    deploy(world, first.stack.spec, rollback=True)
    assert mounts(deploy(world, parse(tmp_path, "./app.ini:/app.ini:ro"))) == mounts(first)
    # The volume's data is still there for the next release that writes.
    assert mounts(deploy(world, parse(tmp_path, "./app.ini:/app.ini")))[0].source == volume.source


def test_steps_with_absolute_bind_mounts_do_not_run_again(tmp_path: Path) -> None:
    world, keys = World(), "pre_start: [{command: migrate}]"
    deploy(world, parse(tmp_path, f"{tmp_path}/data:/data", keys=keys))
    world.complete("app")
    response = deploy(world, parse(tmp_path, "./data:/data", keys=keys))
    assert sorted(response.unchanged) == ["app_web", "app_web-pre-start-1"]
    changed = deploy(world, parse(tmp_path, "./data:/data", keys=f"{keys}, ports: ['80:80']"))
    assert "app_web-pre-start-1" in changed.updated


def test_old_revisions_keep_a_limited_amount_of_content(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("skep.manager.workloads.resources.core.files.HISTORY_LIMIT_BYTES", 3500)
    world, specs = World(), []
    for number in range(6):
        (tmp_path / "site").write_bytes(random.Random(number).randbytes(1000))
        specs.append(deploy(world, parse(tmp_path, "./site:/site:ro")).stack.spec)
        if number:
            world.settle_update("app_web")
        world.complete("app")
    assert len(world.tables.all(Secret)) == 3
    with pytest.raises(Rejected, match="in this revision is no longer stored"):
        deploy(world, specs[2], rollback=True)
    deploy(world, specs[3], rollback=True)


@pytest.mark.parametrize(
    ("support", "volume", "is_accepted"),
    [
        (UNPRIVILEGED, "./file:/x:ro", True),
        (UNPRIVILEGED, "./missing:/x", True),
        (UNPRIVILEGED, "./empty:/x", True),
        (UNPRIVILEGED, "./file:/x", False),
        (None, "./file:/x", True),
    ],
)
def test_mount_that_no_node_can_provide_is_rejected(
    tmp_path: Path, support: str | None, volume: str, is_accepted: bool
) -> None:
    world, row = World(), node()
    attributes = () if support is None else ((PROJECT_ATTRIBUTE, support),)
    description = replace(row.description, engines=("docker",), attributes=attributes)
    world.transact(lambda tx: tx.create(replace(row, description=description)))
    (tmp_path / "file").write_text("one")
    (tmp_path / "empty").mkdir()
    with nullcontext() if is_accepted else pytest.raises(CallError, match="no node can provide"):
        deploy(world, parse(tmp_path, volume))


def test_docker_api_update_keeps_project_mounts(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("one")
    (tmp_path / "b").write_text("two")
    (spec,) = deploy(World(), parse(tmp_path, "./a:/a:ro", "./b:/b", "./c:/c")).stack.spec.services
    body = service_to_swarm_view(spec)
    body["TaskTemplate"]["ContainerSpec"]["Mounts"].append({"Type": "tmpfs", "Target": "/tmp"})
    assert service_from_docker(body, spec).task.run.mounts[:3] == spec.task.run.mounts


def test_deployer_cannot_reach_other_data_through_a_project_mount(tmp_path: Path) -> None:
    world = World()
    (tmp_path / "key").write_text("secret")
    theirs = deploy(world, parse(tmp_path, "./key:/key:ro", "./data:/data", name="bank"))
    copy, volume = mounts(theirs)
    world.transact(lambda tx: tx.create(Volume(id=VolumeId("v"), name="unowned")))
    for mount in (copy, volume, replace(volume, source="unowned")):
        forged = spec("shop_web", mounts=(mount,))
        world.expect_denied(update_service, update_request(forged))
        with pytest.raises(CallError):
            world.as_user(deploy_stack, deployment("shop", forged))

    # A path below an admin's bind mount may be a link that a task has created.
    deploy(world, parse(tmp_path, "/srv/shop/data:/data", name="shop"))
    below = parse(tmp_path, "./data:/data", "./data/link:/host", name="shop")
    world.expect_denied(deploy_stack, DeployStackRequest(request_id="r", spec=below))


def test_read_only_project_volume_counts_as_written() -> None:
    mount = Mount(
        kind=MountKind.VOLUME, source="a", target="/a", is_read_only=True, is_no_copy=True
    )
    assert not can_write(mount)
    assert can_write(replace(mount, project=ProjectMount(path="a", root="a")))


def test_included_and_extended_files_mount_from_their_own_directory(tmp_path: Path) -> None:
    service = "{image: a, volumes: ['./conf:/conf:ro', './data:/data']}"
    for name in ("included", "base"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "conf").write_text(name)
        (tmp_path / name / "compose.yaml").write_text(f"services: {{{name}: {service}}}")
    (tmp_path / "compose.yaml").write_text(
        "x-engine: docker\ninclude: [included/compose.yaml]\n"
        "services: {web: {extends: {file: base/compose.yaml, service: base}}}"
    )
    world, sources = World(), Sources([str(tmp_path / "compose.yaml")], "app")
    response = deploy(world, read(*load(sources, lambda _: None), sources).spec)
    found = {
        unpack(world, conf)[0].data: data.source
        for conf, data in (service.task.run.mounts for service in response.stack.spec.services)
    }
    assert found == {
        name.encode(): volume_name("app", f"{name}/data") for name in ("included", "base")
    }


def test_old_bind_mount_stays_if_its_host_path_is_also_mounted_directly(tmp_path: Path) -> None:
    world, direct = World(), "/srv/app/data:/backup:ro"
    deploy(world, parse(tmp_path, "/srv/app/data:/data", direct))
    assert deploy(world, parse(tmp_path, "./data:/data", direct)).unchanged == ("app_web",)


def test_web_ui_ships_uploads_and_keeps_what_is_not_uploaded_again() -> None:
    text = "x-engine: docker\nservices: {web: {image: a, volumes: ['./site:/site:ro', './d:/d']}}"

    def upload(files: dict[str, bytes]) -> StackSpec:
        scan = partial(scan_uploads, files)
        options = ReadOptions({}, name="app", directory="/uploads", scan=scan)
        return stackfile.read([StackText("compose.yaml", text)], options).spec

    world = World()
    with pytest.raises(CallError, match="was not uploaded"):
        deploy(world, upload({}))
    site, _ = mounts(deploy(world, upload({"site/a/b": b"one", "site/a-b": b"two"})))
    assert [entry.path for entry in unpack(world, site)] == [b"", b"a", b"a/b", b"a-b"]
    assert deploy(world, upload({})).unchanged == ("app_web",)


@pytest.mark.parametrize("path", ["data", "data/logs"])
def test_partial_deploy_does_not_split_an_absolute_bind_mount(tmp_path: Path, path: str) -> None:
    world, old = World(), parse(tmp_path / "a", "/home/anna/app/data:/data")
    deploy(world, old)
    world.complete("app")
    keys = f"}}, new: {{image: a, volumes: ['./{path}:/x']"
    whole = parse(tmp_path / "b", "./data:/data", keys=keys)
    with pytest.raises(CallError, match="may be the bind mount /home/anna/app/data of app_web"):
        deploy(world, select_services(whole, ["new"]), partial=True)
    assert deploy(world, whole).unchanged == ("app_web",)
    for name in ("new", "web"):
        response = deploy(world, select_services(whole, [name]), partial=True)
        assert response.unchanged == (f"app_{name}",)
