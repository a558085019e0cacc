"""The documentation's links are valid, the files it names exist, and `skep` takes its commands."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from skep import stackfile
from skep.cli.parser import command_line
from skep.domain.checks.service import check_stack
from skep.domain.spec.service import DOCKER, PROCESS

ROOT = Path(__file__).parents[2]
TOP_PAGES = ("README.md", "CONTRIBUTING.md", "SECURITY.md")
DOCUMENTS = sorted([*(ROOT / name for name in TOP_PAGES), *(ROOT / "docs").glob("*.md")])
TOP = "bench|deploy|docs|examples|findings|manager|netproxy|proto|skep|tests|worker"


def anchors(document: Path) -> set[str]:
    """The anchors of a document's headings, as GitHub derives them."""
    headings = re.findall(r"^#+ (.*)$", document.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_links_lead_to_documents_and_headings(document: Path) -> None:
    broken = []
    for path, anchor in re.findall(r"\]\(([\w./-]*)(?:#([\w-]*))?\)", document.read_text()):
        target = document.parent / path if path else document
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert not broken


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_files_that_are_named_exist(document: Path) -> None:
    named = re.findall(rf"`((?:{TOP})/[\w./*-]*(?:\.\w+|/))`", document.read_text())
    assert [path for path in named if not any(ROOT.glob(path.rstrip("/")))] == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_skep_takes_the_commands_that_are_shown(document: Path) -> None:
    """A line ends at a comment, a column of output, or what a shell makes of it."""
    text = re.sub(r"\$\([^)]*\)", "X", document.read_text().replace("\\\n", " "))
    for line in re.findall(r"^    +(?:\$ |[A-Z_]+=\S+ )*(skep [a-z].*)$", text, re.MULTILINE):
        command = re.split(r"\s{3,}|\s+#|;\s|\s(?:\||&&|<|>)\s", line)[0]
        try:
            command_line.parse(shlex.split(command)[1:])
        except SystemExit:
            pytest.fail(f"skep refuses: {command}")


def stack_files(document: Path) -> list[tuple[int, str]]:
    """The stack files that a document shows, each with its first line's number."""
    text = document.read_text()
    shown = [*re.finditer(r"^```ya?ml\n(.*?)^```", text, re.MULTILINE | re.DOTALL)]
    shown += re.finditer(r"((?:^(?:    .*)?\n)+)", text, re.MULTILINE)
    found = [
        (text.count("\n", 0, each.start(1)) + 1, re.sub("^    ", "", each[1], flags=re.MULTILINE))
        if each[0].startswith(("\n", " "))
        else (text.count("\n", 0, each.start(1)) + 1, each[1])
        for each in shown
    ]
    return [(line, each) for line, each in found if re.search("^services:", each, re.MULTILINE)]


SITE_START = ROOT / "deploy/site/index.md"


@pytest.mark.parametrize("document", [*DOCUMENTS, SITE_START], ids=lambda document: document.name)
def test_stack_files_that_are_shown_can_be_deployed(document: Path) -> None:
    for line, text in stack_files(document):
        # Images belong to containers, and commands alone to processes.
        engine = DOCKER if re.search(r"^ +(image|build):", text, re.MULTILINE) else PROCESS
        reading = stackfile.ReadOptions(
            environ=dict.fromkeys(re.findall("[A-Z][A-Z_]+", text), "x"),
            name="shop",
            directory="/srv",
            open=lambda path: b"x",
            default_engine=engine,
            can_build=True,
        )
        read = stackfile.read([stackfile.StackText(f"{document.name}:{line}", text)], reading)
        check_stack(read.spec)
