"""Files in a writable mount that belong to the application: untracked, restored, or SQLite's."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import sqlite3
import stat
from pathlib import Path

import msgspec
import pytest

from skep.domain.base import encode, replace
from skep.domain.bundles import CONTENT_LIMIT_BYTES, Entry
from skep.domain.messages.paths import NAMES_LIMIT
from skep.domain.rows.objects import Volume
from skep.domain.shipping import Content, merge_layers
from skep.domain.spec.storage import FileReference, ProjectMount
from skep.errors import CallError
from skep.manager.database import conversions
from skep.worker.engine.docker.adapters import shipped, trees
from tests.unit.manager.api.control.shipping import (
    FIRST,
    Files,
    Site,
    deploy_directory,
    read_files,
    write_files,
)

pytestmark = pytest.mark.slow


def restore(data: Path, files: Files) -> None:
    shutil.rmtree(data)
    write_files(data, files)
    trees.record_restored(data, ("",))


def list_retained(site: Site) -> list[Path]:
    return list(site.node.glob("skep-retained/*/*/old"))


def insert(path: Path, value: str, *, crash: bool = False) -> None:
    """Commit a row in WAL mode. After a crash, it is only in the WAL."""
    path.parent.mkdir(exist_ok=True)
    with contextlib.closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.executescript("PRAGMA journal_mode=WAL; CREATE TABLE IF NOT EXISTS t (v)")
        database.execute("INSERT INTO t VALUES (?)", (value,))
        files = {file: file.read_bytes() for file in path.parent.glob(f"{path.name}*")}
    for file, data in files.items() if crash else ():
        file.write_bytes(data)


def select(path: Path) -> list[str]:
    with contextlib.closing(sqlite3.connect(path)) as database:
        return [value for (value,) in database.execute("SELECT v FROM t")]


@pytest.mark.parametrize("on_node", ["seed", "app", None])
def test_fresh_clone_neither_mentions_nor_deletes_a_seed(
    tmp_path: Path, on_node: str | None
) -> None:
    site = deploy_directory(tmp_path, ignored="seed")
    data, first = site.data("conf"), site.stack().spec
    write_files(data, {"ignored": on_node})
    site.edit({"conf/ignored": None, "conf/a": "2"})
    assert "ignored" not in repr(site.deploy().mounts)
    assert "nothing to copy" in site.deploy(use_local=["conf/ignored"]).mounts[0].warning
    site.deploy(use_local=["conf"])
    assert read_files(data).get("ignored") == on_node
    site.roll_back(first)
    assert read_files(data) == FIRST | ({"ignored": on_node} if on_node else {})


@pytest.mark.parametrize("has_tracked", [True, False])
def test_untracked_path_is_copied_only_by_name_and_never_rolled_back(
    tmp_path: Path, has_tracked: bool
) -> None:
    site, tracked = (
        Site(tmp_path, is_in_git=True, web=["./d:/d"]),
        {"a": "1"} if has_tracked else {},
    )
    seed = tracked | dict.fromkeys(("ignored/a", "ignored/b", "ignored/c", "ignored.db"), "1")
    site.edit({f"d/{name}": text for name, text in seed.items()})
    first, data = site.deploy().stack.spec, site.data("d")
    site.edit({"d/ignored/a": "2", "d/ignored/b": None, "d/ignored/new": "2", "d/ignored.db": "2"})
    response = site.deploy(use_local=["d" if has_tracked else "."])
    assert "them: ./d/ignored.db, ./d/ignored/a, ./d/ignored/new;" in response.mounts[0].warning
    assert (response.unchanged, read_files(data)) == (("app_web",), seed)

    write_files(data, {"ignored/c": None})
    before, expected = read_files(data), seed | {"ignored/a": "2", "ignored/new": "2"}
    copied = site.deploy(use_local=["d/ignored"]).stack.spec
    assert (read_files(data), *map(read_files, list_retained(site))) == (expected, before)
    assert site.deploy(use_local=["d/ignored"]).unchanged == ("app_web",)
    assert (
        "does not roll back the untracked ./d/ignored/a" in site.roll_back(first).mounts[0].summary
    )
    site.roll_back(copied, use_local=("d/ignored.db",))
    assert read_files(data) == expected


def test_untracked_file_that_is_mounted_on_its_own_survives_a_failed_release(
    tmp_path: Path,
) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./ignored:/f"])
    site.edit({"ignored": "1"})
    site.deploy()
    site.edit({"ignored": "2"})
    assert "not deployed" in site.deploy(use_local=["."]).mounts[0].warning
    site.deploy(use_local=["ignored"], start=False)
    site.start()
    site.fail("web")
    assert (site.start(), read_files(site.data("ignored"))) == ([], {"ignored": "2"})


@pytest.mark.parametrize(
    ("is_in_git", "fields"),
    [
        (True, {"scopes": [""], "is_rollback": True}),
        (True, {"scopes": [""], "choices": {"use_local": [""]}}),
        (True, {"scopes": ["ignored"]}),
        (False, {"scopes": [""]}),
    ],
)
def test_shipment_of_0_4_0_is_rolled_back_only_outside_git(
    tmp_path: Path, is_in_git: bool, fields: dict[str, object]
) -> None:
    site = Site(tmp_path, is_in_git=is_in_git, web=["./d:/d"])
    site.edit({"d/ignored": "1"})
    first = site.deploy().stack.spec
    site.edit({"d/ignored": "2"})
    site.deploy(use_local=["d/ignored"])
    row = msgspec.msgpack.decode(
        conversions.downgrade("volume", msgspec.Raw(encode(site.volume("d"))))
    )
    row["shipments"][0] |= fields | {"untracked_version": "0123456789ab", "copied_paths": []}
    converted = conversions.upgrade("volume", msgspec.Raw(msgspec.msgpack.encode(row)), 1)
    site.store.transact(lambda tx: tx.update(msgspec.msgpack.decode(converted, type=Volume)))
    site.roll_back(first)
    assert read_files(site.data("d")) == {"ignored": "2" if is_in_git else "1"}


def test_layers_of_0_4_0_still_make_up_a_seed() -> None:
    def unpack(parts: Content) -> list[Entry]:
        file = Entry(path=b"", mode=stat.S_IFREG, data=parts[0].name.encode())
        return [replace(file, path=path) for path in (b"a", b"b")]

    content = FileReference(name="seed"), FileReference(name="chosen", target="b")
    entries = merge_layers(ProjectMount(path="d", content=content), unpack)
    assert [entry.data for entry in entries] == [b"seed", b"chosen"]


def test_agent_that_cannot_copy_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site, compare = deploy_directory(tmp_path), shipped.compare
    monkeypatch.setattr(shipped, "compare", lambda *args: replace(compare(*args), can_copy=False))
    site.edit({"conf/ignored": "1", "conf/a": "2"})
    with pytest.raises(CallError, match="must be upgraded"):
        site.deploy(use_local=["conf/ignored"])
    assert site.deploy(use_local=["conf"]).updated == ("app_web",)


def test_file_that_git_no_longer_tracks_is_left_to_the_application(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path)
    write_files(site.data("conf"), {"b": "app"})
    site.git("rm", "-q", "--cached", "conf/a", "conf/b")
    site.edit({".gitignore": "conf/[ab]\n"})
    site.deploy(use_local=["conf"])
    site.edit({"conf/a": None, "conf/b": None, "conf/sub/c": "2"})
    site.deploy()
    assert read_files(site.data("conf")) == {"a": "1", "b": "app", "sub/c": "2"}


@pytest.mark.parametrize("chosen", [[], ["conf/a"]])
def test_release_never_deletes_a_file_that_the_application_has_changed(
    tmp_path: Path, chosen: list[str]
) -> None:
    """In a fresh clone, `git rm --cached` looks like a deletion."""
    site = deploy_directory(tmp_path)
    data, first = site.data("conf"), site.stack().spec
    write_files(data, {"a": "app"})
    site.edit({"conf/a": None, "conf/b": None})
    second = site.deploy(use_local=chosen)
    assert "keeps ./conf/a" in second.mounts[0].summary
    assert "conf/a" not in repr(site.plan().mounts)
    site.roll_back(first)
    assert read_files(data) == FIRST | {"a": "app"}
    site.roll_back(second.stack.spec)
    assert read_files(data) == {"a": "app", "sub/c": "1"}


@pytest.mark.parametrize(("directory", "code"), [("conf/uploads", "2"), ("conf", "1")])
def test_large_directory_that_git_no_longer_tracks_needs_no_choice(
    tmp_path: Path, directory: str, code: str
) -> None:
    site, uploads = deploy_directory(tmp_path), [f"uploads/{n}" for n in range(NAMES_LIMIT + 1)]
    site.edit({f"conf/{name}": "1" for name in uploads})
    first, data = site.deploy().stack.spec, site.data("conf")
    write_files(data, {"uploads/0": "app"})
    before = read_files(data)
    site.git("rm", "-qr", "--cached", directory)
    site.edit({".gitignore": directory, "conf/a": "2"})
    site.deploy()
    assert read_files(data) == before | {"a": code}
    site.roll_back(first)
    assert read_files(data) == before


@pytest.mark.parametrize("names", [[f"{n}.log" for n in range(NAMES_LIMIT + 1)], ["{{n}}.log"]])
def test_advice_keeps_untracked_files_that_cannot_be_listed_and_deploys_the_rest(
    tmp_path: Path, names: list[str]
) -> None:
    logs = dict.fromkeys(names, "1")
    site = deploy_directory(tmp_path, is_in_git=True, **logs)
    site.git("rm", "-q", "--cached", "conf/*.log")
    site.edit({".gitignore": "*.log", "conf/a": "2", "conf/b": None})
    with pytest.raises(CallError) as raised:
        site.deploy()
    advice = re.findall(r"'(--use-.*?)'", str(raised.value))[0]
    site.deploy(
        use_local=re.findall(r"--use-local \./(\S+)", advice),
        use_node=re.findall(r"--use-node \./(\S+)", advice),
    )
    assert read_files(site.data("conf")) == logs | {"a": "2", "sub/c": "1"}
    site.edit({"conf/a": "3"})
    site.deploy()
    assert read_files(site.data("conf")) == logs | {"a": "3", "sub/c": "1"}


def test_seed_that_git_starts_to_track_follows_the_table(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path, ignored="1")
    data, first = site.data("conf"), site.stack().spec
    site.edit({".gitignore": "", "conf/ignored": "2"})
    site.deploy()
    assert read_files(data)["ignored"] == "2"
    site.roll_back(first)
    assert read_files(data)["ignored"] == "1"
    site.deploy()
    site.edit({"conf/ignored": None})
    site.deploy()
    assert read_files(data) == FIRST


def test_path_mounted_later_below_a_volume_is_not_seeded(tmp_path: Path) -> None:
    site = deploy_directory(tmp_path)
    site.services["db"] = ["./conf/db:/db"]
    site.edit({"conf/db/ignored": "1", "conf/db/tracked": "1"})
    assert "not deployed" in site.deploy(start=False).mounts[1].warning
    site.start("db")
    assert read_files(site.data("conf") / "db") == {"tracked": "1"}


def test_nested_mounts_apply_a_choice_once(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./ignored:/d"], db=["./ignored/db:/db"])
    site.edit({"ignored/db/f": "1"})
    site.deploy()
    data = site.data("ignored")
    site.edit({"ignored/db/f": "2"})
    assert len(site.deploy(use_local=["ignored"], start=False).updated) == 2
    site.start("web")
    write_files(data, {"db/f": "app"})
    site.start("db")
    assert [read_files(at)["db/f"] for at in (data, *list_retained(site))] == ["app", "1"]
    restore(data, {"db/f": "restored"})
    site.start("web")
    site.start("db")
    assert read_files(data) == {"db/f": "restored"}


@pytest.mark.parametrize("is_started", [True, False])
def test_restored_code_is_named_until_it_is_repaired(tmp_path: Path, is_started: bool) -> None:
    site = deploy_directory(tmp_path, ignored="seed")
    data, backup = site.data("conf"), FIRST | {"ignored": "app", "upload": "app"}
    site.edit({"conf/a": "2", "conf/b": None, "conf/new": "2"})
    site.deploy()
    restore(data, backup)
    if is_started:
        site.start()
    site.edit({"conf/other": "3"})
    for response in (site.plan(), site.deploy(), site.deploy()):
        assert "the release: ./conf/a, ./conf/b, ./conf/new. " in response.mounts[0].warning
        assert response.mounts[0].has_restored_files
    assert read_files(data) == backup | {"other": "3"}
    write_files(data, {"sub/c": "app"})
    assert site.deploy(use_local=["conf"]).updated == ("app_web",)
    kept = dict.fromkeys(("ignored", "upload", "sub/c"), "app")
    assert read_files(data) == kept | {"a": "2", "new": "2", "other": "3"}
    assert not site.plan().mounts[0].warning


@pytest.mark.parametrize("is_in_git", [True, False])
def test_restored_file_can_be_accepted_and_is_not_overwritten_unasked(
    tmp_path: Path, is_in_git: bool
) -> None:
    site = deploy_directory(tmp_path, is_in_git=is_in_git)
    restore(site.data("conf"), FIRST | {"a": "restored"})
    assert "'--use-node ./conf/a'" in site.deploy().mounts[0].warning
    assert site.deploy(use_node=["conf/a"]).unchanged == ("app_web",)
    assert not site.plan().mounts[0].warning
    site.edit({"conf/a": "2"})
    with pytest.raises(CallError, match="changed both"):
        site.deploy()


@pytest.mark.parametrize("is_swapped", [True, False])
def test_reverted_restore_leaves_no_files_to_repair(tmp_path: Path, is_swapped: bool) -> None:
    site = deploy_directory(tmp_path)
    restore(data := site.data("conf"), FIRST)
    site.start()
    write_files(data, {"a": "app"})
    if is_swapped:
        trees.record_restored(data, ("",), "failed")
        site.start()
    for _ in range(2):
        trees.record_reverted(data, "failed")
    assert not site.deploy(use_local=["conf"]).mounts[0].warning
    assert read_files(data) == FIRST | {"a": "app"}


def test_repair_outside_git_keeps_a_restored_database(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=False, web=["./d:/d"])
    site.edit({"d/code": "2"})
    insert(site.checkout / "d/db", "seed")
    site.deploy()
    restore(data := site.data("d"), {"code": "1"})
    insert(data / "db", "restored")
    site.deploy(use_local=["d"])
    assert ((data / "code").read_text(), select(data / "db")) == ("2", ["restored"])


@pytest.mark.parametrize(
    ("name", "has_local_wal"), [("tracked", False), ("ignored", False), ("ignored", True)]
)
def test_database_is_replaced_along_with_its_wal(
    tmp_path: Path, name: str, has_local_wal: bool
) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./d:/d"])
    insert(local := site.checkout / "d" / name, "seed")
    site.deploy()
    insert(on_node := site.data("d") / name, "app", crash=True)
    assert on_node.read_bytes() == local.read_bytes()
    insert(local, "developer", crash=has_local_wal)
    if name == "tracked":
        with pytest.raises(CallError, match="changed both"):
            site.deploy()
    site.deploy(use_local=[f"d/{name}"])
    assert select(on_node) == ["seed", "developer"]
    assert [select(copy / name) for copy in list_retained(site)] == [["seed", "app"]]


@pytest.mark.parametrize("size_bytes", [8192, 2 * CONTENT_LIMIT_BYTES])
def test_new_mount_of_a_database_without_its_wal_is_rejected(
    tmp_path: Path, size_bytes: int
) -> None:
    site = Site(tmp_path, is_in_git=False, web=["./d/db:/d/db"])
    insert(site.checkout / "d/db", "seed")
    os.truncate(site.checkout / "d/db", size_bytes)
    with pytest.raises(CallError, match=r"\./d/db is a SQLite .* mount the directory"):
        site.deploy()


def test_database_can_be_mounted_read_only(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=False, web=["./db:/db:ro"])
    insert(site.checkout / "db", "seed")
    assert not site.deploy().mounts[0].warning


def test_deployed_mount_of_a_database_without_its_wal_gets_a_warning(tmp_path: Path) -> None:
    site = Site(tmp_path, is_in_git=True, web=["./d/ignored:/d/ignored"])
    site.edit({"d/ignored": ""})
    assert not site.deploy().mounts[0].warning
    for path in (site.data("d/ignored"), site.checkout / "d"):
        insert(path / "ignored", "row")
        assert "./d/ignored is a SQLite" in site.deploy().mounts[0].warning
    site.services["web"] = ["./d:/d"]
    assert "./d/ignored is a SQLite" in site.plan().mounts[0].warning
