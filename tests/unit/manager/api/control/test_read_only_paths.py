"""What adding `:ro` does to a relative mount that is in a volume."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.domain.spec.storage import MountKind
from tests.unit.manager.api.control.shipping import Site, read_files, write_files

pytestmark = pytest.mark.slow


COPY, VOLUME = MountKind.TMPFS, MountKind.VOLUME


def list_kinds(site: Site) -> list[MountKind]:
    return [m.kind for spec in site.stack().spec.services for m in spec.task.run.mounts]


@pytest.mark.parametrize("path", ["conf", "conf/a"])
def test_unchanged_path_becomes_a_copy_as_suggested(tmp_path: Path, path: str) -> None:
    site = Site(tmp_path, is_in_git=True, web=[f"./{path}:/x"])
    site.edit({"conf/a": "one"})
    for _ in range(2):
        assert "add ':ro'" in site.deploy().mounts[0].summary
    site.services = {"web": [f"./{path}:/x:ro", ".:/project:ro"]}
    site.edit({"conf/a": "two"})
    response = site.deploy()
    assert (list_kinds(site), response.data_notes) == ([COPY, COPY], ())
    assert site.deploy().unchanged == ("app_web",)

    site.services = {"web": [f"./{path}:/x"]}
    site.deploy()
    assert read_files(site.data(path)) == {"a": "two"}


@pytest.mark.parametrize("change", [{"a": "edited"}, {"new": ""}, {"a": None}])
def test_path_with_data_stays_in_its_volume(tmp_path: Path, change: dict[str, str | None]) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf:/x"])
    site.edit({"conf/a": "one"})
    site.deploy()
    write_files(site.data("conf"), change)
    assert ":ro" not in site.deploy().mounts[0].summary
    site.services = {"web": ["./conf:/x:ro"]}
    assert "has data that was not shipped" in site.deploy().mounts[0].warning
    assert list_kinds(site) == [VOLUME]


def test_unreachable_node_only_postpones_the_copy(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf:/x"])
    site.edit({"conf/a": "one"})
    site.deploy()
    site.services, site.is_reachable = {"web": ["./conf:/x:ro"]}, False
    assert "did not report" in site.deploy().mounts[0].warning
    assert list_kinds(site) == [VOLUME]
    site.is_reachable = True
    site.deploy()
    assert list_kinds(site) == [COPY]


@pytest.mark.parametrize("other", ["./conf:/y", "./conf/logs:/y", ".:/y"])
def test_path_stays_while_another_service_can_write_to_it(tmp_path: Path, other: str) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf:/x"], writer=[other])
    site.edit({"conf/a": "one"})
    site.deploy()
    site.services["web"] = ["./conf:/x:ro"]
    site.deploy()
    assert COPY not in list_kinds(site)
    # Without pruning, the other service keeps running.
    site.services = {"web": ["./conf:/z:ro"]}
    site.deploy()
    assert list_kinds(site) == [VOLUME]


@pytest.mark.parametrize("steps", [["./conf:/x:ro"], ["./conf/a:/x/a:ro", "./conf:/x:ro"]])
def test_unchanged_file_becomes_part_of_its_directory(tmp_path: Path, steps: list[str]) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf/a:/x/a"])
    site.edit({"conf/a": "one"})
    site.deploy()
    for mount in steps:
        site.services = {"web": [mount]}
        response = site.deploy()
        assert (list_kinds(site), response.data_notes) == ([COPY], ())
        assert not response.mounts[0].warning
        site.is_reachable = False
    assert site.deploy().unchanged == ("app_web",)


@pytest.mark.parametrize(("mount", "text"), [("./conf:/x:ro", "data"), ("./conf:/x", "one")])
def test_volume_that_hides_a_local_file_is_named(tmp_path: Path, mount: str, text: str) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf/a:/x/a", "./conf/logs:/x/logs"])
    site.edit({"conf/a": "one"})
    site.deploy()
    write_files(site.data("conf/a"), {"a": text})
    write_files(site.data("conf/logs"), {"log": "data"})
    site.services = {"web": [mount]}
    site.edit({"conf/a": "two"})
    for _ in range(2):
        warning = site.deploy().mounts[0].warning
        assert ("./conf/a stays in its volume" in warning, "logs" in warning) == (True, False)
    site.services["web"] = [mount, "./conf/a:/x/a"]
    site.deploy(use_local=["conf/a"])
    assert read_files(site.data("conf/a")) == {"a": "two"}


@pytest.mark.parametrize("has_data", [False, True])
def test_renaming_a_path_needs_a_confirmation_only_if_it_has_data(
    tmp_path: Path, has_data: bool
) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf:/x"])
    site.edit({"conf/a": "one", "etc/a": "one"})
    site.deploy()
    write_files(site.data("conf"), {"state": "1"} if has_data else {})
    site.services = {"web": ["./etc:/x"]}
    assert site.plan().has_new_storage is has_data
