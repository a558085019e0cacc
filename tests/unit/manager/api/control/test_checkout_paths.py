"""Paths in a project's Git checkout, missing or empty content, and the modes of shipped files."""

from __future__ import annotations

import itertools
import stat
from pathlib import Path

import pytest

from skep.client.adapters.stackfiles import Sources, load, read
from skep.domain import bundles
from skep.domain.base import NodeId, VolumeId
from skep.domain.bundles import Entry
from skep.domain.messages.control import DeployStackRequest
from skep.domain.messages.paths import HostPathState, PathStatus
from skep.domain.messages.planning import PlanStackRequest
from skep.domain.project import contains, lineage
from skep.domain.rows.objects import Service, Volume
from skep.domain.spec.storage import BIND, MountKind
from skep.errors import CallError
from skep.manager.api.control.core.planning import plan_stack
from skep.manager.workloads.mounts.core.path_survey import PathSurvey
from skep.manager.workloads.mounts.core.project_mounts import resolve_mounts
from skep.manager.workloads.stacks.core.removal import take_down
from skep.stackfile import ParsedStack
from skep.worker.engine.docker.core.project import as_read_only, as_seed
from tests.support.ledger import build_ledger, copy_on
from tests.unit.manager.api.control.deployers import World
from tests.unit.manager.api.control.project_mounts import deploy, mounts, parse, unpack
from tests.unit.manager.api.control.shipping import Site


def write(directory: Path, files: dict[str, str]) -> None:
    for name, text in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text(text)


def read_project(directory: Path, preview: str = "") -> tuple[ParsedStack, str]:
    """Return the stack in a directory, and its warnings."""
    sources = Sources([str(directory / "compose.yaml")], "app", preview=preview)
    warnings: list[object] = []
    return read(*load(sources, warnings.append), sources), "\n".join(map(str, warnings))


@pytest.fixture
def project(tmp_path: Path) -> Path:
    """A project directory inside a checkout."""
    files = {".git/HEAD": "", "common/conf": "shared", "deploy/own": "own", "../private": "key"}
    write(tmp_path / "repo", files)
    return tmp_path / "repo/deploy"


def test_paths_in_the_checkout_are_shipped_and_others_are_host_paths(project: Path) -> None:
    (project / "link").symlink_to("../common/conf")
    (project.parent / "exit").symlink_to("../private")
    volumes = ("../common/conf:/a:ro", "./link:/b:ro", "../data:/c", "../../private:/d:ro")
    world = World()
    file, link, data, *others = mounts(deploy(world, parse(project, *volumes, "../exit:/e:ro")))
    assert [unpack(world, mount)[0].data for mount in (file, link)] == [b"shared"] * 2
    assert [mount.kind for mount in (data, *others)] == [MountKind.VOLUME, *[MountKind.BIND] * 2]


def test_preview_ships_nothing_from_the_rest_of_the_checkout(project: Path) -> None:
    (project / "link").symlink_to("../common/conf")
    parse(project, "../common/conf:/a:ro", "./link:/b:ro")
    stack, warnings = read_project(project, preview="pr")
    assert [(local.path, local.bundle) for local in stack.spec.local_paths] == [("link", b"")]
    assert "common/conf is not shipped" in warnings


def test_home_directory_is_a_checkout_only_if_it_tracks_the_project(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    home = Site(tmp_path, is_in_git=True)
    monkeypatch.setenv("HOME", str(home.checkout))
    home.edit({".profile": "", "ignored-key": "canary"})
    assert not parse(home.checkout / "app", "../ignored-key:/key:ro").local_paths
    home.git("add", "app")
    assert parse(home.checkout / "app", "../.profile:/profile:ro").local_paths


def test_included_project_omits_its_own_git(project: Path) -> None:
    files = {
        "other/.git/config": "canary",
        "other/compose.yaml": "services: {other: {image: a, volumes: ['.:/app:ro']}}",
        "deploy/compose.yaml": "x-engine: docker\ninclude: [../other/compose.yaml]",
    }
    write(project.parent, files)
    (local,) = read_project(project)[0].spec.local_paths
    assert [entry.path for entry in bundles.unpack(local.bundle)] == [b"", b"compose.yaml"]


def test_other_kinds_of_paths_can_be_in_the_checkout(project: Path) -> None:
    files = {
        "common/env": "A=1",
        "common/base.yaml": "services: {base: {image: a, volumes: ['./conf:/base:ro']}}",
        "other/compose.yaml": "services: {other: {image: a, volumes: ['../common:/common:ro']}}",
        "deploy/compose.yaml": """
x-engine: docker
include: [../other/compose.yaml]
configs: {c: {file: ../common/conf}}
secrets: {s: {file: ../common/conf}}
services:
  web:
    {extends: {file: ../common/base.yaml, service: base}, build: ../common, configs: [c],
     secrets: [s], env_file: ../common/env}
""",
    }
    write(project.parent, files)
    stack, warnings = read_project(project)
    assert [local.path for local in stack.spec.local_paths] == ["../common", "../common/conf"]
    assert stack.configs[0].data == stack.secrets[0].data == b"shared"
    assert "not shipped" not in warnings


def test_parent_of_the_project_shares_its_data_and_omits_git(project: Path) -> None:
    world = World()
    parent, own, nested, data = mounts(deploy(world, parse(project, "..:/app:ro", "./data:/data")))
    assert [entry.path for entry in unpack(world, parent)] == [b"", b"common", b"common/conf"]
    assert (own.target, unpack(world, own)[-1].data) == ("/app/deploy", b"own")
    assert (nested.target, nested.source) == ("/app/deploy/data", data.source)
    assert not contains("..", "../../other")


@pytest.mark.parametrize(("source", "written"), [("/srv/r/common", "../common"), ("/srv/r", "..")])
def test_host_path_in_the_checkout_stays_one(project: Path, source: str, written: str) -> None:
    world = World()
    deploy(world, parse(project, f"{source}:/x"))
    for _ in range(2):
        found = mounts(deploy(world, parse(project, f"{written}:/x")))
        assert {(m.kind, m.source.removesuffix(m.target[2:])) for m in found} == {
            (MountKind.BIND, source)
        }


@pytest.mark.parametrize(("client", "is_warned"), [("home", False), ("other", True), ("", True)])
def test_only_the_files_that_are_used_in_place_get_no_warning(
    project: Path, client: str, is_warned: bool
) -> None:
    world, source = World(), str(project / "own")
    deploy(world, parse(project, f"{source}:/x"))
    place = copy_on("home", "app_web", 1)
    row = Volume(id=VolumeId("v"), name=source, driver=BIND, ledger=build_ledger(place))
    world.transact(lambda tx: tx.create(row))
    spec = parse(project, "./own:/x")
    status = PathStatus(state=HostPathState.CONTENT, identity=spec.local_paths[0].identity)
    survey = PathSurvey({NodeId(client): {source: status}})
    request = DeployStackRequest(request_id="r", spec=spec)
    (outcome,) = world.transact(lambda tx: resolve_mounts(tx, request, survey)).outcomes
    assert (outcome.kind, "not deployed" in outcome.warning) == (MountKind.BIND, is_warned)


def test_missing_directory_is_empty_unless_it_had_content(tmp_path: Path) -> None:
    world = World()
    for _ in range(2):
        response = deploy(world, parse(tmp_path, "./conf:/conf:ro"))
        assert "./conf does not exist" in response.mounts[0].warning
    assert response.unchanged == ("app_web",)
    empty = response.stack.spec
    write(tmp_path, {"conf/a": "a"})
    deploy(world, parse(tmp_path, "./conf:/conf:ro"))
    for directory, volume in ((tmp_path, "./typo:/conf:ro"), (tmp_path / "b", "./conf:/new:ro")):
        with pytest.raises(CallError, match="previous release has content"):
            deploy(world, parse(directory, volume))
    deploy(world, empty, rollback=True)
    (tmp_path / "b/conf").mkdir()
    deploy(world, parse(tmp_path / "b", "./conf:/conf:ro"))
    deploy(world, parse(tmp_path, "./other:/conf:ro"))


@pytest.mark.slow
@pytest.mark.parametrize("is_down", [False, True])
def test_unmounted_directory_does_not_replace_content(tmp_path: Path, is_down: bool) -> None:
    site = Site(tmp_path, is_in_git=False, db=["./keys:/keys:ro"], web=[])
    site.edit({"keys/a": "canary"})
    site.deploy()
    if is_down:
        (db,) = (row for row in site.store.tables.all(Service) if row.name == "app_db")
        site.store.transact(lambda tx: take_down(tx, site.stack(), [db], is_all=False))
        site.store.transact(lambda tx: tx.remove(Service, db.id))
    site.edit({"keys/a": None})
    with pytest.raises(CallError, match=r"\./keys is empty, but the previous release has content"):
        site.deploy()
    site.edit({"keys/.gitkeep": ""})
    site.deploy()


@pytest.mark.parametrize("kind", ["secrets", "configs"])
def test_empty_file_is_accepted_unless_it_had_content(tmp_path: Path, kind: str) -> None:
    world = World()

    def apply(text: str, uses: str = "[key]") -> str:
        top = f"x-engine: docker\n{kind}: {{key: {{file: key}}}}"
        services = f"services: {{web: {{image: a, {kind}: {uses}}}}}"
        write(tmp_path, {"key": text, "compose.yaml": f"{top}\n{services}"})
        stack, warnings = read_project(tmp_path)
        request = PlanStackRequest(
            deploy=DeployStackRequest(request_id="r", spec=stack.spec),
            configs=stack.configs,
            secrets=stack.secrets,
        )
        world.transact(lambda tx: world.call(plan_stack, tx, request))
        return warnings

    assert "is empty" in apply("")
    assert "is empty" in apply("")
    assert "is empty" not in apply("canary")
    with pytest.raises(CallError, match="'app_key' is empty, but has content in the previous"):
        apply("")
    assert "is empty" not in apply("", uses="[]")
    apply("")


@pytest.mark.parametrize(
    ("mode", "uid", "expected"),
    [
        (0o6750, 0, (0o755, 0)),
        (0o664, 33, (0o644, 0)),
        (0o2640, 0, (0o640, 999)),
        (0o400, 999, (0o400, 999)),
        (0o640, 33, (0o600, 33)),
        (0o600, None, (0o644, 0)),
    ],
)
def test_copy_is_readable_and_a_key_stays_private(
    mode: int, uid: int | None, expected: tuple[int, int]
) -> None:
    entry = Entry(path=b"", mode=stat.S_IFREG | mode, uid=999, gid=999)
    (copy,), (seed,) = as_read_only([entry], uid), as_seed([entry])
    assert (stat.S_IMODE(copy.mode), copy.uid) == expected
    assert (stat.S_IMODE(seed.mode), seed.uid) == (mode & 0o777, 999)


def test_only_permissions_that_reach_a_copy_update_its_service(tmp_path: Path) -> None:
    world, updates = World(), []
    (tmp_path / "key").write_text("canary")
    for mode in (0o644, 0o664, 0o600, 0o600, 0o644):
        (tmp_path / "key").chmod(mode)
        updates.append(bool(deploy(world, parse(tmp_path, "./key:/key:ro")).updated))
    assert updates == [False, False, True, False, True]


def test_config_from_an_executable_file_is_executable(tmp_path: Path) -> None:
    text = """
x-engine: docker
configs: {run: {file: run}, text: {file: compose.yaml}}
services:
  web:
    image: a
    configs: [run, text, {source: run, target: /b}, {source: run, target: /c, mode: 0400}]
"""
    write(tmp_path, {"compose.yaml": text, "run": "true"})
    (tmp_path / "run").chmod(0o4700)
    configs = read_project(tmp_path)[0].spec.services[0].task.run.configs
    assert [use.mode for use in configs] == [0o555, 0o444, 0o555, 0o400]


@pytest.mark.parametrize("path", ["/", "/a", "//a/"])
def test_lineage_of_a_path_that_has_not_been_validated_is_finite(path: str) -> None:
    assert "." in itertools.islice(lineage(path), len(path) + 1)
