"""The record of test results, which lets a run resume and `make release` reject untested sources.

Each part's result is stored with a hash of the sources that it tested. `python3 -m tests.record`
prints the record as the release notes show it.
"""

from __future__ import annotations

import dataclasses
import datetime
import fcntl
import hashlib
import json
import os
import re
import stat
import subprocess
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.results import Outcome, Result, count_skips
from tests.suites import ALL, DOCS, PARTS, ROOT, SUITES, qualify

RECORD = "tests/record.json"
# Running the tests writes these files, so they are not part of any hash.
_OUTPUTS = (RECORD, f"{RECORD}.new", "docs/images/ui.webp")
# Only the hash of the documentation suite includes these files.
_DOCUMENTATION = re.compile(r"docs/.*|.*\.md|deploy/site/keywords\.toml|bench/figures\.json")
_TEST_FILE = re.compile(r"tests/(.+/)?test_\w+\.py")
# These files name test files only to assign them to parts.
_TEST_LISTS = ("tests/groups.py", "tests/suites.py")
# Environment variables that change which tests run, or what they do. SKEP_TEST_STACKS only
# locates third-party files, and the record shows the tests that were skipped without them.
_SELECTORS = re.compile(
    r"SEED|DEBIAN|MINUTES|EXAMPLES|PYTEST_ADDOPTS|"
    r"SKEP_(TEST_(?!STACKS$)\w+|DOCS_MANAGERS|FUZZ|LONG|NET_LONG)"
)
MISSING, STALE = "missing", "stale"


def find_selectors(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the names of the settings that make a run differ from the standard run."""
    variables = [name for name, value in environ.items() if value and _SELECTORS.fullmatch(name)]
    return ["ARGS", *variables] if arguments else variables


def _git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(("git", "-C", root, *arguments), text=True)


def _find_standalone_tests(code: Mapping[str, bytes]) -> set[str]:
    """Return the test files that no other file imports or runs, given the contents by path.

    A file may do so if it contains the test's name, and either is in the test's directory or
    contains that directory's name.
    """
    mentions: dict[str, set[str]] = defaultdict(set)
    for path, content in code.items():
        for name in re.findall(rb"(?<!def )test_\w+", content):
            mentions[name.decode()].add(path)
    return {
        str(test)
        for test in map(Path, filter(_TEST_FILE.fullmatch, code))
        if not any(
            Path(other).parent == test.parent or test.parent.name.encode() in code[other]
            for other in mentions[test.stem] - {str(test)}
        )
    }


class Sources:
    """A snapshot of the files in the working tree that Git does not ignore."""

    def __init__(self, root: Path) -> None:
        untracked = _git(root, "ls-files", "-z", "--others", "--exclude-standard").split("\0")
        paths = {*_git(root, "ls-files", "-z").split("\0"), *untracked} - {""}
        modified = _git(root, "diff", "-z", "--name-only", "--no-renames", "HEAD").split("\0")
        self._uncommitted = {*modified, *untracked} - {""}
        self._commit = _git(root, "rev-parse", "HEAD")[:10]
        self._files: dict[str, tuple[str, int]] = {}
        code: dict[str, bytes] = {}
        for path in sorted(paths):
            try:
                content, modified_at_ns = self._read(root / path)
            except (FileNotFoundError, IsADirectoryError):
                continue  # A deleted file, or a nested repository.
            self._files[path] = hashlib.sha256(content).hexdigest(), modified_at_ns
            if path not in (*_TEST_LISTS, *_OUTPUTS) and not _DOCUMENTATION.fullmatch(path):
                code[path] = content
        self._standalone_tests = _find_standalone_tests(code)

    @staticmethod
    def _read(path: Path) -> tuple[bytes, int]:
        """Return what Git would store for a file, and its modification time."""
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            content = b"l" + os.fsencode(path.readlink())
        else:
            content = (b"x" if status.st_mode & stat.S_IXUSR else b"-") + path.read_bytes()
        return content, status.st_mtime_ns

    def _select_inputs(self, paths: Iterable[str], part: str) -> list[str]:
        """Return the paths of the files that a part's result depends on, in sorted order."""
        inputs = {*paths} - {*_OUTPUTS}
        if part not in SUITES[DOCS].parts:
            inputs = {path for path in inputs if not _DOCUMENTATION.fullmatch(path)}
            # A group has no list of files, and some of its tests check the other tests' sources.
            if PARTS[part].command:
                inputs -= self._standalone_tests - {*PARTS[part].list_files()}
        return sorted(inputs)

    def compute_hash(self, part: str) -> str:
        """Return the hash of the names and contents of the files that a part depends on."""
        files = [(path, self._files[path][0]) for path in self._select_inputs(self._files, part)]
        return hashlib.sha256(json.dumps(files).encode()).hexdigest()[:20]

    def is_dirty(self, part: str) -> bool:
        """Return whether a part's files differ from the last commit."""
        return bool(self._select_inputs(self._uncommitted, part))

    def describe_commit(self, part: str) -> str:
        """Return the commit, with the suffix `-dirty` if the part's files differ from it."""
        return self._commit + "-dirty" * self.is_dirty(part)

    def list_changes(self, later: Sources, part: str) -> list[str]:
        """Return the part's files that were written since, even if the change was reverted."""
        changed = {path for path, _ in self._files.items() ^ later._files.items()}
        return self._select_inputs(changed, part)


@dataclass(frozen=True, kw_only=True)
class Entry(Result):
    """A recorded result."""

    date: str
    commit: str
    sources: str
    """The hash of the sources that were tested."""


class Record:
    """The record of a repository, judged against the sources at the time of construction."""

    def __init__(self, root: Path = ROOT) -> None:
        self._root = root
        self._path = root / RECORD
        self._sources = Sources(root)

    def _load(self) -> dict[str, Entry]:
        entries = json.loads(self._path.read_text()) if self._path.exists() else {}
        return {
            part: Entry(**{**fields, "outcome": Outcome(fields["outcome"])})
            for part, fields in entries.items()
            if part in PARTS
        }

    def find(self, part: str) -> Entry | None:
        """Return a part's entry, unless it is missing or stale."""
        entry = self._load().get(part)
        return entry if entry and entry.sources == self._sources.compute_hash(part) else None

    def get_state(self, part: str) -> str:
        """Return a part's outcome for the current sources, or else `MISSING` or `STALE`."""
        if entry := self.find(part):
            return entry.outcome
        return STALE if part in self._load() else MISSING

    def is_recordable(self, part: str) -> bool:
        """Return whether a part would test the files that its hash covers."""
        return not (PARTS[part].needs_commit and self._sources.is_dirty(part))

    def add(self, part: str, result: Result) -> str:
        """Store a result. Return why it was not stored, or "" if it was."""
        if changes := self._sources.list_changes(Sources(self._root), part):
            return f"{changes[0]} changed during the run"
        entry = Entry(
            **vars(result),
            date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
            commit=self._sources.describe_commit(part),
            sources=self._sources.compute_hash(part),
        )
        # Lock the directory, because the file is replaced.
        lock = os.open(self._path.parent, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state = self.get_state(part)
            if result.outcome is Outcome.NOT_RUN and state in (Outcome.PASSED, Outcome.FAILED):
                # Otherwise, a run without root would hide a failure from `make release`.
                return f"it {state} in an earlier run"
            entries = {**self._load(), part: entry}
            fields = {name: dataclasses.asdict(entries[name]) for name in sorted(entries)}
            temporary = Path(f"{self._path}.new")
            temporary.write_text(json.dumps(fields, indent=2) + "\n")
            temporary.replace(self._path)
        finally:
            os.close(lock)
        return ""

    def list_problems(self, waived: Collection[str] = ()) -> Iterator[str]:
        """Yield what blocks a release, followed by the command that fixes it.

        `waived` names the parts, as `SUITE/PART`, that are accepted if they could not run.
        """
        states = {qualify(part): self.get_state(part) for part in PARTS}
        blocking = [state for state in (MISSING, Outcome.FAILED, STALE) if state in states.values()]
        for state in blocking:
            yield f"{state} tests: {' '.join(name for name in states if states[name] == state)}"
        not_run = {
            qualify(part): entry.reason
            for part in PARTS
            if (entry := self.find(part)) and entry.outcome is Outcome.NOT_RUN
            if qualify(part) not in waived
        }
        for reason in dict.fromkeys(not_run.values()):
            names = (name for name in not_run if not_run[name] == reason)
            yield f"not run: {' '.join(names)} ({reason})"
        if blocking or not_run:
            yield f"run `make test SUITE={ALL}`, which runs only these parts, and commit {RECORD}"
        if not_run:
            yield "if no machine can run a part, release with ARGS=--without=SUITE/PART"

    def format_tables(self) -> str:
        """Return Markdown tables of the suites, the parts and the skipped tests."""
        entries = {part: entry for part in PARTS if (entry := self.find(part))}
        states = {part: self.get_state(part) for part in PARTS}
        columns = ("Result", "Tests", "Skipped", "Duration", "Date", "Commit")
        suites = [(name, *_sum_up(suite.parts, states, entries)) for name, suite in SUITES.items()]
        parts = [(qualify(part), *_sum_up([part], states, entries)) for part in PARTS]
        skips = [(str(count), why) for why, count in count_skips(entries.values()).most_common()]
        tables = (
            _format_table(("Suite", *columns), suites),
            _format_table(("Part", *columns), parts),
            _format_table(("Skipped tests", "Reason"), skips),
        )
        return "\n".join(tables)


def _sum_up(
    parts: Sequence[str], states: Mapping[str, str], entries: Mapping[str, Entry]
) -> tuple[str, ...]:
    """Return the table cells for some parts. They have passed only if every part has."""
    current = [entries[part] for part in parts if part in entries]
    problems = [
        f"{part}: " * (len(parts) > 1)
        + states[part]
        + (f" ({entries[part].reason})" if part in entries else "")
        for part in parts
        if states[part] != Outcome.PASSED
    ]
    minutes, seconds = divmod(sum(entry.duration_s for entry in current), 60)
    return (
        "; ".join(problems) or Outcome.PASSED,
        str(sum(entry.tests for entry in current) or ""),
        str(count_skips(current).total() or ""),
        f"{minutes} min {seconds} s" if current else "",
        max((entry.date for entry in current), default=""),
        ", ".join(sorted({entry.commit for entry in current})),
    )


def _format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = (header, ["---"] * len(header), *rows)
    escaped = ([cell.replace("|", r"\|") for cell in line] for line in lines)
    return "".join(f"| {' | '.join(line)} |\n" for line in escaped)


if __name__ == "__main__":
    print(Record().format_tables(), end="")
