"""Parses a documentation page into steps: files to save, and commands to run."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import yaml

# A trailing comment on a command.
_COMMENT = re.compile(r"\s+#\s.*$")
_SAVE = re.compile(r"[Ss]ave (?:this|it) as `([\w./-]+)`")
# A code block contains commands only if its first line starts with one of these executables.
PROGRAMS = (
    *("skep", "docker", "curl", "apt", "apt-get", "make", "systemctl", "tar", "cat", "cp", "echo"),
    *("openssl", "pass", "gluster", "ss", "nft", "sh", "sed", "nsenter", "bpftool", "python3"),
    *("pip", "git", "mkdir", "export", "slug", "sha256sum", "ln", "dig", "psql", "traefik"),
    *("journalctl", "uname", "sops"),
)
_CALLS = re.compile(rf"(?:[A-Z_]+=\S+ )*(?:{'|'.join(PROGRAMS)})(?:[ =]|$)")


@dataclass(frozen=True)
class Command:
    """A command, with its expected output lines if the page shows any."""

    line: int
    text: str
    comment: str = ""
    shown: tuple[str, ...] = ()


@dataclass(frozen=True)
class StackFile:
    """A stack file, named `compose.yaml` unless the preceding text names it."""

    line: int
    text: str
    name: str = "compose.yaml"


@dataclass(frozen=True)
class Other:
    """Any other code block, such as a file excerpt or sample output."""

    line: int
    text: str


Step = Command | StackFile | Other


def is_stack_file(block: str) -> bool:
    """Return whether a code block defines services or jobs. CI pipelines have `jobs` too."""
    return bool(re.search("^(services| +triggers):", block, re.MULTILINE))


def steps(page: str) -> Iterator[Step]:
    """Yield the steps of a page in order."""
    before = ""
    for line, is_code, text in _parts(page):
        if not is_code:
            before = text
        elif is_stack_file(text):
            named = _SAVE.findall(before)
            yield StackFile(line, text, *named[-1:])
        elif re.search(r"^ +(- run|script): ?", text, re.MULTILINE):
            yield from (Command(line, script) for script in _scripts(yaml.safe_load(text)))
        elif text.startswith("$ "):
            yield from _session(line, text)
        elif _CALLS.match(text) and "─" not in text:
            yield from _commands(line, text)
        else:
            yield Other(line, text)


def read(path: Path) -> list[Step]:
    """Return the steps of the page at this path."""
    return list(steps(path.read_text()))


def _parts(page: str) -> Iterator[tuple[int, bool, str]]:
    """Yield each paragraph and code block as (first line number, is code, text)."""
    lines = page.splitlines()
    at = 0
    while at < len(lines):
        start = at
        if lines[at].startswith("```"):
            at = next(i for i in range(at + 1, len(lines)) if lines[i].startswith("```")) + 1
            if not lines[start].startswith("```{"):
                yield start + 2, True, "\n".join(lines[start + 1 : at - 1]) + "\n"
        elif lines[at].startswith("    ") and (at == 0 or not lines[at - 1].strip()):
            while at < len(lines) and (not lines[at].strip() or lines[at].startswith("    ")):
                at += 1
            yield start + 1, True, textwrap.dedent("\n".join(lines[start:at])).strip("\n") + "\n"
        elif not lines[at].strip():
            at += 1
        else:
            at += 1
            while at < len(lines) and lines[at].strip() and not lines[at].startswith("```"):
                at += 1
            yield start + 1, False, " ".join(lines[start:at])


def _scripts(pipeline: object) -> Iterator[str]:
    """Yield the shell scripts of a GitHub or GitLab CI pipeline."""
    if isinstance(pipeline, dict):
        for key, value in pipeline.items():
            if key in ("run", "script"):
                yield from [value] if isinstance(value, str) else value
            else:
                yield from _scripts(value)
    elif isinstance(pipeline, list):
        for item in pipeline:
            yield from _scripts(item)


def _commands(line: int, text: str) -> Iterator[Command]:
    """Yield one command per line, joining lines that end with a backslash."""
    pending, first = "", line
    for number, source_line in enumerate(text.splitlines(), line):
        if not source_line.strip():
            continue
        first = first if pending else number
        pending += source_line
        if not source_line.endswith("\\"):
            yield _command(first, pending)
            pending = ""
        else:
            pending = pending[:-1]


def _session(line: int, text: str) -> Iterator[Command]:
    """Yield the commands of a terminal session, each with its output."""
    for part in re.finditer(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", text, re.MULTILINE):
        at = line + text.count("\n", 0, part.start())
        command = _command(at, part[1])
        shown = tuple(
            output_line.strip() for output_line in part[2].splitlines() if output_line.strip()
        )
        yield Command(at, command.text, command.comment, shown)


def _command(line: int, text: str) -> Command:
    comment = _COMMENT.search(text)
    bare = text[: comment.start()] if comment else text
    return Command(line, bare.strip(), comment[0].strip(" #") if comment else "")
