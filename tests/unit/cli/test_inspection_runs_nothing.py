"""Commands that only inspect stack files run nothing that the files name."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from skep.cli.errors import Exit
from tests.support.inprocess.shell import Shell

pytestmark = pytest.mark.slow

COMMAND = """\
x-engine: docker
services:
  web: {image: web, secrets: [db]}
  cache: {image: "cache:1"}
secrets: {db: {x-command: "echo x-command >>ran; echo password"}}
"""
EVERYTHING = """\
x-engine: docker
services:
  web: {build: {context: ., secrets: [db]}, image: web, secrets: [db], env_file: prod.env}
secrets: {db: {x-command: "echo x-command >>ran; echo password"}}
"""
VALUE = "ENC[AES256_GCM,data:AAAA,iv:AAAA,tag:AAAA,type:str]"
METADATA = f"sops_lastmodified=2026-01-01T00:00:00Z\nsops_mac={VALUE}\n"


@pytest.fixture
def ran(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return the file in which stand-ins for sops and the builders record their calls."""
    log, tools = shell.directory / "ran", shell.directory / "tools"
    log.touch()
    tools.mkdir()
    for name, output in (("sops", "TOKEN=one"), ("docker", ""), ("podman", "")):
        (tools / name).write_text(f"#!/bin/sh\necho {name} >>{log}\necho {output}\n")
        (tools / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tools}:{os.environ['PATH']}")
    (shell.directory / "Dockerfile").touch()
    (shell.directory / "prod.env").write_text(f"TOKEN={VALUE}\n{METADATA}")
    return log


def test_nothing_runs(shell: Shell, ran: Path) -> None:
    flags = f"-p shop -f {shell.file(EVERYTHING)}"
    assert shell.skep(f"plan {flags}") == Exit.CHANGES, shell.err
    for subject in ("secret db", "TOKEN", "the source of web"):
        assert subject.lower() in shell.err.partition("not compared: ")[2].lower()
    for line in ("up", "create", "build", "push", "down"):
        assert shell.skep(f"{line} --dry-run {flags}") == 0, shell.err
    for line in ("config", "config -q", "config --images", "ps", "images", "why"):
        shell.skep(f"{line} {flags}")
    assert ran.read_text() == ""


def test_plan_does_not_call_an_uncompared_secret_unchanged(shell: Shell, ran: Path) -> None:
    flags = f"-p shop -f {shell.file(COMMAND)}"
    assert shell.skep(f"up {flags}") == 0, shell.err
    assert shell.skep(f"plan {flags}") == Exit.NO_EVIDENCE, shell.out + shell.err
    changes = dict(line.split()[:2] for line in shell.out.splitlines()[1:])
    assert changes == {"web": "unknown", "cache": "none"}
    assert "not compared: secret db; if you trust the files, add --run-commands" in shell.err
    assert "would" not in shell.err
    assert shell.skep(f"plan {flags} cache") == 0, shell.err
    assert ran.read_text() == "x-command\n"

    assert shell.skep(f"plan --run-commands {flags}") == 0, shell.err
    assert "nothing would change" in shell.err
    shell.file(COMMAND.replace("cache:1", "cache:2"))
    assert shell.skep(f"plan {flags}") == Exit.CHANGES
    assert ran.read_text() == "x-command\n" * 2


def test_plan_assumes_that_encrypted_variables_are_unchanged(shell: Shell, ran: Path) -> None:
    text = "x-engine: docker\nservices: {web: {image: web, env_file: prod.env}}"
    flags = f"-p shop -f {shell.file(text)}"
    assert shell.skep(f"up {flags}") == 0, shell.err
    assert shell.skep(f"plan {flags}") == Exit.NO_EVIDENCE, shell.out + shell.err
    (shell.directory / "prod.env").write_text(f"data={VALUE}\n{METADATA}")
    assert shell.skep(f"plan {flags}") != 0
    assert "not compared: the variables in " in shell.err
    assert ran.read_text() == "sops\n"
