"""Tests the documentation's layout and size, and its links, paths, commands and stack files."""

from __future__ import annotations

import ast
import re
import shlex
import subprocess
import tomllib
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import pytest

from skep import stackfile
from skep.cli.parser import command_line
from skep.domain.checks.service import check_stack
from skep.domain.spec.service import DOCKER, PROCESS
from tests.pages.text import is_stack_file
from tests.support.command_lines import find_problem, list_mentions
from tests.support.docs import PAGE_PATHS

pytestmark = pytest.mark.slow


ROOT = Path(__file__).parents[2]
TOP_PAGES = ("README.md", "CONTRIBUTING.md", "SECURITY.md")
PAGES = sorted((ROOT / "docs").rglob("*.md"))
DOCUMENTS = sorted([*(ROOT / name for name in TOP_PAGES), *PAGES])
TOP = "bench|deploy|docs|examples|findings|manager|netproxy|proto|skep|tests|worker"
USER_DIRECTORIES = ("getting-started", "guides", "concepts", "reference")
# Counted like `wc -w`. Beyond this, shorten a page before you add to another.
WORDS_LIMIT = 80_000
TOUR_WORDS_LIMIT = 2_000
# Other texts that follow the word "skep".
NOT_COMMANDS = re.compile("manager( file)?|web page|(is a|command is|for|to) .*")


def anchors(document: Path) -> set[str]:
    """Return the anchors of a document's headings, as GitHub derives them."""
    headings = re.findall(r"^#+ (.*)$", document.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", text.lower()).replace(" ", "-") for text in headings}


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_links_resolve(document: Path) -> None:
    broken = []
    for path, anchor in re.findall(r"\]\(([\w./-]*)(?:#([\w-]*))?\)", document.read_text()):
        target = document.parent / path if path else document
        if not target.exists() or (anchor and anchor not in anchors(target)):
            broken.append(f"{path}#{anchor}")
    assert not broken


def test_pages_are_in_the_five_directories() -> None:
    directories = {ROOT / "docs" / name for name in (*USER_DIRECTORIES, "contributing")}
    assert {page.parent for page in PAGES} == directories


def test_page_names_are_unique() -> None:
    """Tests and the site's search keywords identify a page by its file name."""
    counts = Counter(["README.md", "index.md", *(page.name for page in PAGES)])
    assert [name for name, count in counts.items() if count > 1] == []


def test_user_pages_stay_within_the_word_limit() -> None:
    pages = [page for page in PAGES if page.parent.name in USER_DIRECTORIES]
    assert sum(len(page.read_text().split()) for page in pages) <= WORDS_LIMIT


def test_tour_stays_within_its_word_limit() -> None:
    assert len(PAGE_PATHS["tour.md"].read_text().split()) <= TOUR_WORDS_LIMIT


def list_definitions(scope: ast.Module | ast.ClassDef) -> Iterator[str]:
    """Yield the functions, classes and constants of a scope, with members as `Class.member`."""
    for node in scope.body:
        match node:
            case ast.ClassDef(name=name):
                yield name
                yield from (f"{name}.{member}" for member in list_definitions(node))
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.Assign(targets=[ast.Name(id=name)])
                | ast.AnnAssign(target=ast.Name(id=name))
            ):
                yield name


def test_names_in_the_tour_are_defined_in_their_files() -> None:
    mentions = re.findall(r"`([\w/]+\.py)`\s+\(`([\w.]+)`\)", PAGE_PATHS["tour.md"].read_text())
    assert mentions
    assert [
        f"{path}: {name}"
        for path, name in mentions
        if name not in list_definitions(ast.parse((ROOT / path).read_text()))
    ] == []


def test_pages_mentioned_in_tracked_files_exist() -> None:
    """Covers messages, comments, systemd units and the changelog."""
    pattern = r"\b(docs|doc/skep)/[a-z0-9_/-]+\.md(#[a-z0-9_-]+)?"
    # The tests of the release record create their own repository, with fictitious pages. The
    # applications' instructions cite pages of their own.
    command = (
        "git",
        "grep",
        "--no-index",
        "--exclude-standard",
        "-IoE",
        pattern,
        "--",
        ":!tests/unit/test_record.py",
        ":!tests/differential/instructions.toml",
    )
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    broken = []
    for line in sorted(set(result.stdout.splitlines())):
        path, _, anchor = line.rpartition(":")[2].replace("doc/skep", "docs").partition("#")
        if not (ROOT / path).is_file() or (anchor and anchor not in anchors(ROOT / path)):
            broken.append(line)
    assert broken == []


def test_search_keywords_name_existing_headings() -> None:
    keywords = tomllib.loads((ROOT / "deploy/site/keywords.toml").read_text())
    for page, titles in keywords.items():
        text = PAGE_PATHS[f"{page}.md"].read_text().replace("`", "")
        assert titles.keys() <= {*re.findall(r"^#+ (.*)$", text, re.MULTILINE)}, page


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_mentioned_files_exist(document: Path) -> None:
    mentioned = re.findall(rf"`((?:{TOP})/[\w./*-]*(?:\.\w+|/))`", document.read_text())
    assert [path for path in mentioned if not any(ROOT.glob(path.rstrip("/")))] == []


@pytest.mark.parametrize("document", DOCUMENTS, ids=lambda document: document.name)
def test_example_commands_are_valid(document: Path) -> None:
    """A command ends at a comment, a column of output, or a shell operator."""
    text = re.sub(r"\$\([^)]*\)", "X", document.read_text().replace("\\\n", " "))
    for line in re.findall(r"^    +(?:\$ |[A-Z_]+=\S+ )*(skep [a-z].*)$", text, re.MULTILINE):
        command = re.split(r"\s{3,}|\s+#|;\s|\s(?:\||&&|<|>)\s", line)[0]
        try:
            command_line.parse(shlex.split(command.replace('"$revision"', "1"))[1:])
        except SystemExit:
            pytest.fail(f"invalid command: {command}")


def test_commands_in_messages_and_prose_exist() -> None:
    """Covers the commands, flags and choices that the product and its documentation mention."""
    packages = (ROOT / name for name in ("skep", "manager", "worker", "netproxy"))
    sources = [path for package in packages for path in package.rglob("*.py")]
    problems = set()
    for path in (*DOCUMENTS, *sources, *(ROOT / "skep/ui/static").glob("*.js")):
        # Join implicitly concatenated string literals.
        text = re.sub(r"""["']\n +f?["']""", "", path.read_text())
        for words in list_mentions(text) if "skep " in text else ():
            if not NOT_COMMANDS.fullmatch(" ".join(words)) and (problem := find_problem(words)):
                problems.add(f"{path.relative_to(ROOT)}: {problem}")
    assert sorted(problems) == []


def stack_files(document: Path) -> list[tuple[int, str]]:
    """Return the first line number and the text of each stack file in a document."""
    text = document.read_text()
    matches = [*re.finditer(r"^```ya?ml\n(.*?)^```", text, re.MULTILINE | re.DOTALL)]
    matches += re.finditer(r"((?:^(?:    .*)?\n)+)", text, re.MULTILINE)
    blocks = [
        (text.count("\n", 0, block.start(1)) + 1, re.sub("^    ", "", block[1], flags=re.MULTILINE))
        if block[0].startswith(("\n", " "))
        else (text.count("\n", 0, block.start(1)) + 1, block[1])
        for block in matches
    ]
    # A block with '!override' is valid only together with another file.
    complete = ((line, block) for line, block in blocks if "!override" not in block)
    return [(line, text) for line, text in complete if is_stack_file(text)]


SITE_START = ROOT / "deploy/site/index.md"


@pytest.mark.parametrize("document", [*DOCUMENTS, SITE_START], ids=lambda document: document.name)
def test_example_stack_files_are_valid(document: Path) -> None:
    for line, text in stack_files(document):
        # Examples with an image are containers, and the rest are processes.
        engine = DOCKER if re.search(r"^ +(image|build):", text, re.MULTILINE) else PROCESS
        options = stackfile.ReadOptions(
            environ=dict.fromkeys(re.findall("[A-Z][A-Z_]+", text), "x"),
            name="shop",
            directory="/srv",
            open=lambda path: b"x",
            default_engine=engine,
            can_build=True,
        )
        parsed = stackfile.read([stackfile.StackText(f"{document.name}:{line}", text)], options)
        check_stack(parsed.spec)


def test_home_page_has_the_benchmark_results_of_the_readme() -> None:
    table = re.compile(r"^\| Benchmark .*?\n\n", re.MULTILINE | re.DOTALL)
    [results] = table.findall((ROOT / "README.md").read_text())
    assert table.findall(SITE_START.read_text()) == [results]
