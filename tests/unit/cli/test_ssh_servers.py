"""The servers of a context that uses SSH."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from skep.cli.context import contextfile
from skep.client.adapters.grpc import client_env
from skep.client.calls import Caller
from skep.discovery import context_store, contexts
from skep.ssh import Destination

FIRST = "ssh://root@203.0.113.10"


@pytest.fixture(autouse=True)
def config(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("SKEP_CONFIG", str(tmp_path / "config.json"))
    monkeypatch.setenv("XDG_RUNTIME_DIR", str(tmp_path))
    context_store.update(lambda config: contexts.create(config, "direct", ("10.0.0.1:7410",)))
    context_store.update(lambda config: contexts.create(config, "ssh", (FIRST,)))
    return tmp_path / "config.json"


def list_addresses(name: str) -> tuple[str, ...]:
    return context_store.load().contexts[name].managers


def test_servers_are_added_once_and_removed_with_their_node() -> None:
    for name in ("direct", "ssh"):
        for user in ("root", "ada"):
            contextfile.add_server(name, Destination("second", user), "10.0.0.2:7410")
    assert list_addresses("direct") == ("10.0.0.1:7410",)
    assert list_addresses("ssh") == (FIRST, "ssh://ada@second?control=10.0.0.2:7410")
    for host in ("10.0.0.2", "203.0.113.10"):
        contextfile.remove_servers(contexts.Target(context="ssh"), {host})
        assert list_addresses("ssh") == (FIRST,)


def test_only_a_file_with_ssh_addresses_needs_the_new_format(config: Path) -> None:
    assert json.loads(config.read_text())["format"] == 2
    context_store.update(lambda config: contexts.remove(config, ["ssh"]))
    assert json.loads(config.read_text())["format"] == 1


def test_urls_use_the_host_of_the_ssh_server() -> None:
    assert Caller([FIRST], client_env(""), 1).current_host == "203.0.113.10"
