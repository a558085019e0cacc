"""The installed PySyncObj matches the pinned version, and cannot unpickle or block."""

from __future__ import annotations

import socket

import pysyncobj.syncobj
import pytest

from skep.manager.database.raft.adapters import engine, pinned
from skep.manager.database.raft.adapters.engine_stubs import PickleStub
from skep.manager.database.raft.core import codec
from skep.manager.database.raft.core.log import COMMAND, NOTHING


def test_the_installed_engine_is_the_pinned_one() -> None:
    pinned.self_check()


def test_engine_does_not_break_inet_ntop() -> None:
    assert socket.inet_ntop(socket.AF_INET6, bytes(15) + b"\1") == "::1"


def test_different_version_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinned, "VERSION", "0.3.18")
    with pytest.raises(pinned.EngineMismatch, match=r"0\.3\.18"):
        pinned.self_check()


@pytest.mark.parametrize("name", pinned.PINNED_SOURCES)
def test_modified_sources_are_rejected(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    monkeypatch.setitem(pinned.PINNED_SOURCES, name, "0" * 64)
    with pytest.raises(pinned.EngineMismatch, match=name):
        pinned.self_check()


def test_missing_private_method_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pinned, "PRIVATE_METHODS", ("_SyncObj__gone",))
    with pytest.raises(pinned.EngineMismatch, match="_SyncObj__gone"):
        pinned.self_check()


def test_the_shared_module_is_not_patched() -> None:
    before = dict(vars(pysyncobj.syncobj))
    copy = pinned.load_private_copy()
    copy.random = object()  # type: ignore[attr-defined]
    assert copy is not pysyncobj.syncobj
    assert dict(vars(pysyncobj.syncobj)) == before


def test_engine_constants_match_ours() -> None:
    types = pinned.load_private_copy()._COMMAND_TYPE
    assert (bytes([types.REGULAR]), bytes([types.NO_OP])) == (COMMAND, NOTHING)
    assert pysyncobj.FAIL_REASON.SUCCESS == 0


def test_pickle_is_disabled() -> None:
    with pytest.raises(AssertionError, match=r"pickle\.loads"):
        PickleStub().loads(b"")


def test_largest_command_is_not_split_by_the_engine() -> None:
    from skep.manager.database.raft.core.model import Settings

    assert Settings().command_limit_bytes + 1 < engine.APPEND_BYTES
    assert engine.APPEND_BYTES + Settings().command_limit_bytes < codec.FRAME_LIMIT_BYTES
