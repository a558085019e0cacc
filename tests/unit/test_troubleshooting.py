"""Checks that the troubleshooting guide quotes current messages and valid commands."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from skep.cli.parser import command_line

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/guides/troubleshooting.md").read_text()
MESSAGES = re.findall(r"^\| `([^`]+)`", GUIDE, re.MULTILINE)


@pytest.fixture(scope="module")
def source() -> str:
    """Return the product's source, with implicitly concatenated string literals joined."""
    packages = ("skep", "manager", "worker", "netproxy")
    text = "".join(path.read_text() for name in packages for path in (ROOT / name).rglob("*.py"))
    return re.sub(r"""["']\n +f?["']""", "", text)


@pytest.mark.slow
def test_quoted_messages_exist_in_the_source(source: str) -> None:
    """Messages are assembled at run time, so match the parts between placeholders and colons."""
    assert MESSAGES
    stale = [
        (message, fragment)
        for message in MESSAGES
        for fragment in re.split(r"<[^>]+>|: ", message)
        if fragment.strip(" :'\"") not in source
    ]
    assert stale == []


def test_suggested_commands_are_valid() -> None:
    """Only commands with arguments are parsed; the others are mentioned by name."""
    commands = re.findall(r"`skep ([^`]* (?:--|[A-Z])[^`]*)`", GUIDE)
    assert commands
    for command in commands:
        try:
            command_line.parse(shlex.split(command))
        except SystemExit:
            pytest.fail(f"invalid command: skep {command}")
