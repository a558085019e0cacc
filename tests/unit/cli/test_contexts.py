"""Tests for contexts and for selecting the cluster that a command targets."""

from __future__ import annotations

import os
import stat
from pathlib import Path

import pytest

from skep.cli.context import contextfile
from skep.cli.options import ClusterOptions
from skep.discovery.contexts import (
    Config,
    Context,
    Selectors,
    Target,
    choose,
    parse_addresses,
    read,
)
from skep.errors import ErrorKind, OperationError
from skep.explain.text import json_file
from tests.support.inprocess import ADDRESSES
from tests.support.inprocess.shell import Shell, columns
from tests.unit.cli.parsing import parse_as

PROD = Context(managers=("10.0.0.1:7410", "10.0.0.2:7410"))
LAB = Context(managers=("10.9.0.1:7410",))
CONFIG = Config(current="prod", contexts={"prod": PROD, "lab": LAB})

FULL = Selectors(
    managers_address="1.1.1.1:1",
    context="lab",
    env_address="2.2.2.2:2",
    env_context="lab",
)


def without(*names: str) -> Selectors:
    return Selectors(
        **{name: getattr(FULL, name) for name in Selectors.__struct_fields__ if name not in names}
    )


@pytest.mark.parametrize(
    ("selectors", "target"),
    [
        (FULL, Target(managers=("1.1.1.1:1",), source="--managers-address")),
        (
            without("managers_address"),
            Target(managers=LAB.managers, context="lab", source="--context"),
        ),
        (
            Selectors(cluster="tools", env_address="2.2.2.2:2", env_context="lab"),
            Target(cluster="tools", source="--cluster"),
        ),
        (
            without("managers_address", "context"),
            Target(managers=("2.2.2.2:2",), source="$SKEP_ADDRESS"),
        ),
        (
            Selectors(env_context="lab"),
            Target(managers=LAB.managers, context="lab", source="$SKEP_CONTEXT"),
        ),
        (Selectors(), Target(managers=PROD.managers, context="prod", source="the current context")),
        (Selectors(context="default"), Target(source="--context")),
    ],
)
def test_flags_override_environment_which_overrides_config_file(
    selectors: Selectors, target: Target
) -> None:
    assert choose(selectors, lambda: CONFIG) == target


def test_default_target_is_the_local_cluster() -> None:
    assert choose(Selectors(), Config).cluster == "default"


def test_config_file_is_read_only_when_needed() -> None:
    def broken() -> Config:
        raise OperationError("broken")

    for selectors in (
        Selectors(managers_address="a:1"),
        Selectors(cluster="x"),
        Selectors(env_address="a:1"),
    ):
        choose(selectors, broken)
    with pytest.raises(OperationError, match="broken"):
        choose(Selectors(), broken)


def test_context_and_cluster_flags_are_mutually_exclusive() -> None:
    with pytest.raises(OperationError, match="cannot be used together"):
        choose(Selectors(context="lab", cluster="tools"), lambda: CONFIG)


def test_config_file_round_trip() -> None:
    assert read(json_file(CONFIG), "config.json") == CONFIG


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "/c.json: invalid contexts file: "),
        (b"[]", "/c.json: invalid contexts file: "),
        (b'{"contexts": {}}', "missing required field `format`"),
        (b'{"format": 1, "contexts": {"a": {"managers": 3}}}', "$.contexts[...].managers"),
        (
            b'{"format": 3, "unheard": "of"}',
            "written by a newer version of skep (format 3; this version supports 2)",
        ),
        (b'{"format": 1, "current": "a"}', "current context 'a' not found"),
    ],
)
def test_invalid_config_file_error(data: bytes, message: str) -> None:
    with pytest.raises(OperationError) as error:
        read(data, "/c.json")
    assert message in str(error.value)
    assert str(error.value).startswith("/c.json: ")


def test_parse_addresses() -> None:
    assert parse_addresses("a:1, b:2,") == ("a:1", "b:2")
    for invalid in ("a", "a:", ":1", "a:x", "a:\u0661", ","):
        with pytest.raises(OperationError) as error:
            parse_addresses(invalid)
        assert error.value.kind is ErrorKind.INVALID


@pytest.mark.parametrize(
    ("line", "suffix"),
    [
        ("", ""),
        ("--cluster lab", " --cluster lab"),
        ("--context prod", " --context prod"),
        ("--managers-address h:1,i:2", " --managers-address h:1,i:2"),
    ],
)
def test_suggested_commands_target_the_same_cluster(line: str, suffix: str) -> None:
    assert (
        contextfile.cluster_flags(parse_as(ClusterOptions, ["node", "ls", *line.split()])) == suffix
    )


# ------------------------------------------------------------------------ commands


@pytest.fixture
def config(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Path:
    path = shell.directory / "conf" / "config.json"
    monkeypatch.setenv("SKEP_CONFIG", str(path))
    monkeypatch.delenv("SKEP_ADDRESS")
    monkeypatch.delenv("SKEP_CONTEXT", raising=False)
    return path


def test_context_lifecycle(shell: Shell, config: Path) -> None:
    addresses = ",".join(ADDRESSES)
    assert shell.skep(f"context create prod --managers-address {addresses}") == 0
    assert shell.out == "prod\n"
    assert stat.S_IMODE(config.stat().st_mode) == 0o600
    assert stat.S_IMODE(config.parent.stat().st_mode) == 0o700
    assert [entry.name for entry in config.parent.iterdir()] == ["config.json"]
    assert shell.skep("node ls") == 2
    assert shell.skep("node ls --context prod") == 0
    assert shell.skep("context use prod") == 0
    assert shell.skep("node ls") == 0
    assert shell.skep("context ls") == 0
    rows = [columns(line) for line in shell.out.splitlines()]
    assert rows == [
        ["NAME", "MANAGERS"],
        ["default", "(the local cluster)"],
        ["prod *", ", ".join(ADDRESSES)],
    ]
    assert shell.skep("context show") == 0
    assert shell.out.startswith("context prod (from the current context)\n  127.32.0.1:4000\n")
    assert shell.skep("context rm prod") == 5
    assert "is in use; switch to another one first: skep context use default" in shell.err
    assert shell.skep("context use default") == 0
    assert shell.skep("context rm prod") == 0
    assert [row["name"] for row in shell.rows("context ls")] == ["default"]


def test_context_rm_is_atomic(shell: Shell, config: Path) -> None:
    shell.skep("context create a --managers-address h:1")
    assert shell.skep("context rm a nope") == 2
    assert "context 'nope' not found; available contexts: default, a" in shell.err
    assert shell.skep("context ls -q") == 0
    assert shell.out.split() == ["default", "a"]


@pytest.mark.parametrize(
    ("line", "code", "message"),
    [
        ("create a --managers-address h:1", 5, "context 'a' already exists"),
        ("create default --managers-address h:1", 5, "reserved for the local cluster"),
        ("create a/b --managers-address h:1", 2, "invalid context name"),
        ("create b --managers-address h", 2, "invalid address 'h'"),
        ("create b", 2, "--managers-address"),
        ("use b", 2, "context 'b' not found"),
        ("rm default", 5, "it is the built-in context"),
        ("show --context nope", 2, "context 'nope' not found (from --context)"),
    ],
)
def test_invalid_context_commands_are_rejected(
    shell: Shell, config: Path, line: str, code: int, message: str
) -> None:
    shell.skep("context create a --managers-address h:1")
    assert shell.skep(f"context {line}") == code
    assert message in shell.err


def test_unreachable_error_names_the_context(shell: Shell, config: Path) -> None:
    shell.skep(f"context create prod --managers-address {','.join(ADDRESSES)}")
    shell.cluster.transport.down = set(ADDRESSES)
    assert shell.skep("node ls --context prod") == 4
    assert shell.err.startswith("skep: error: context 'prod': no manager at ")
    assert "run 'skep context show' to see its addresses" in shell.err


def test_invalid_config_file_is_reported_and_not_overwritten(shell: Shell, config: Path) -> None:
    config.parent.mkdir()
    config.write_text("{")
    assert shell.skep("node ls") == 1
    assert shell.err.startswith(f"skep: error: {config}: invalid contexts file: ")
    assert shell.skep("context create a --managers-address h:1") == 1
    assert config.read_text() == "{"


def test_context_use_warns_when_the_environment_overrides_it(
    shell: Shell, config: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SKEP_ADDRESS", "h:1")
    assert shell.skep("context use default") == 0
    assert "$SKEP_ADDRESS is set and overrides the current context" in shell.err
    assert os.environ["SKEP_ADDRESS"] == "h:1"
    assert shell.skep("context show") == 0
    assert shell.out == "no context (from $SKEP_ADDRESS)\n  h:1\n"
