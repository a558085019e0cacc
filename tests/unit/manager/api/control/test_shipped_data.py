"""Deploys and rollbacks of writable mounts that must not lose data, or ignore a difference."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from skep.errors import CallError
from tests.unit.manager.api.control.memorystore import MemoryStore
from tests.unit.manager.api.control.shipping import (
    FIRST,
    Site,
    deploy_directory,
    read_files,
    write_files,
)

pytestmark = pytest.mark.slow


def test_data_that_a_developer_has_copied_remains_data(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path, is_in_git=False)
    data, first, written = site.data("conf"), site.stack().spec, {"a": "app", "upload": "app"}
    write_files(data, written)
    site.edit({f"conf/{name}": text for name, text in written.items()})
    site.deploy(start=False)
    site.start()
    site.edit({"conf/upload": "developer"})
    with pytest.raises(CallError, match=r"\./conf/upload changed both"):
        site.deploy()
    with pytest.raises(CallError, match=r"\./conf/a, \./conf/upload changed both"):
        site.roll_back(first)
    site.fail("web")
    site.start()
    assert read_files(data) == FIRST | written


def test_checkout_that_git_cannot_read_ships_no_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = deploy_directory(tmp_path, ignored_db="1")
    site.is_in_git = False
    monkeypatch.setenv("PATH", "/nonexistent")
    site.deploy()
    site.edit({"conf/ignored_db": "developer"})
    with pytest.raises(CallError, match="'git ls-files' fails there"):
        site.deploy()
    site.deploy(use_node=["conf"])
    assert read_files(site.data("conf")) == FIRST | {"ignored_db": "1"}


@pytest.mark.parametrize("submodule", ["", "conf", "conf/sub", "conf/sub/deep"])
def test_files_that_are_not_checked_out_are_not_deleted(tmp_path: Path, submodule: str) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./conf/sub:/conf"])
    site.edit({"conf/sub/deep/a": "1"})
    site.deploy()
    if submodule:
        site.git("rm", "-qrf", "conf")
        site.git("update-index", "--add", "--cacheinfo", f"160000,{'1' * 40},{submodule}")
        (site.checkout / submodule).mkdir(parents=True)
    else:
        site.git("update-index", "--skip-worktree", "conf/sub/deep/a")
        shutil.rmtree(site.checkout / "conf")
    with pytest.raises(CallError, match=r"\./conf/sub/deep/a would be deleted"):
        site.deploy()
    site.deploy(use_node=["conf/sub/deep/a"])
    assert read_files(site.data("conf/sub")) == {"deep/a": "1"}


def test_choice_that_cannot_be_shipped_is_rejected(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path)
    os.mkfifo(site.checkout / "conf/ignored.sock")
    write_files(site.data("conf"), {"a": "app"})
    site.edit({"conf/ignored.env": "1", "conf/b": None})
    with pytest.raises(CallError, match="cannot ship files that Git does not track"):
        site.deploy(use_local=["conf/ignored.env", "conf/b"])
    site.deploy(use_local=["conf/a", "conf/b"])
    assert read_files(site.data("conf")) == {"a": "1", "sub/c": "1"}


@pytest.mark.parametrize("is_in_git", [True, False])
def test_first_file_of_a_missing_directory_is_rolled_back(tmp_path: Path, is_in_git: bool) -> None:
    site = Site(tmp_path, is_in_git=is_in_git, web=["./dags:/dags"])
    first = site.deploy().stack.spec
    write_files(site.data("dags"), {"cache": "app"})
    assert site.deploy().unchanged == ("app_web",)
    site.edit({"dags/a": "1"})
    site.deploy(use_local=[] if is_in_git else ["dags/a"])
    assert "updates ./dags/a" in site.roll_back(first).mounts[0].summary
    assert read_files(site.data("dags")) == {"cache": "app"}


@pytest.mark.parametrize("updated", ["a", "b"])
def test_rollbacks_keep_the_files_of_a_partial_deploy(tmp_path: Path, updated: str) -> None:
    site = Site(tmp_path, is_in_git=True, a=["./d:/d"], b=["./d:/d"], c=["./e:/e"])
    site.edit({"d/f": "1", "e/f": "1"})
    site.deploy()
    site.edit({"d/f": "2"})
    mixed = site.deploy(only=updated).stack.spec
    site.edit({"d/f": "3", "e/f": "3"})
    for only, failed in (("c", "c"), ("", "a")):
        site.deploy(only=only, start=False)
        site.start()
        site.fail(failed)
        site.start()
        site.complete()
        assert read_files(site.data("d")) == {"f": "2"}
    site.deploy()
    site.roll_back(mixed)
    assert read_files(site.data("d")) == {"f": "2"}


def test_failure_of_another_service_does_not_undo_a_rollback(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=True, a=["./d:/d"], b=["./d:/d"], c=["./e:/e"])
    for text in "12":
        site.edit({"d/f": text, "e/f": text})
        site.deploy()
    site.roll_back_service("a")
    site.edit({"e/f": "3"})
    site.deploy(only="c", start=False)
    site.start()
    site.fail("c")
    site.start()
    assert read_files(site.data("d")) == {"f": "1"}


def test_rollback_leaves_the_seed_of_an_earlier_cluster_alone(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path, ignored_upload="1")
    site.store = MemoryStore()
    site.edit({"conf/ignored_upload": None})
    site.deploy()
    site.edit({"conf/a": "2"})
    site.deploy(start=False)
    site.start()
    site.fail("web")
    site.start()
    assert read_files(site.data("conf")) == FIRST | {"ignored_upload": "1"}
