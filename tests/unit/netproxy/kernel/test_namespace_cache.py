"""Tests that a value cached for one namespace is never returned for another."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from skep.netproxy.kernel.nft.adapters.cache import NamespaceCache
from skep.netproxy.linux import netns
from tests.support.netns import needs_namespaces

pytestmark = needs_namespaces()
DEADLINE_S = 20.0


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "namespace"


def test_value_is_cached_until_forgotten(path: Path) -> None:
    cache: NamespaceCache[str] = NamespaceCache()
    netns.run_in_new(lambda: None, path)
    try:
        assert cache.get(str(path)) is None
        cache.set(str(path), "this one")
        assert cache.get(str(path)) == "this one"
        cache.forget(str(path))
        assert cache.get(str(path)) is None
    finally:
        netns.remove(path)


def test_new_namespace_with_same_name_and_inode_has_no_value(path: Path) -> None:
    caches_by_inode: dict[int, NamespaceCache[str]] = {}
    deadline = time.monotonic() + DEADLINE_S
    while True:
        netns.run_in_new(lambda: None, path)
        try:
            cache = caches_by_inode.setdefault(path.stat().st_ino, NamespaceCache())
            assert cache.get(str(path)) is None
            if cache.names():
                return
            cache.set(str(path), "the first one of this number")
        finally:
            netns.remove(path)
        assert time.monotonic() < deadline, "no inode number was reused"
