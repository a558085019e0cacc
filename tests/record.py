"""The record of test results, which lets a run resume and `make release` reject untested sources.

Each suite's result is stored with a hash of the sources that it tested. `python3 -m tests.record`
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
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.results import Outcome, Result, count_skips
from tests.suites import ALL, ROOT, SUITES
from tests.support.settings import VARIABLES

RECORD = "tests/record.json"
# Running the tests writes these files, so they are not in any hash.
_OUTPUTS = (RECORD, f"{RECORD}.new", "docs/images/ui.webp")
# Only the hashes of suites with `reads_all_files` include these files.
_DOCUMENTATION = re.compile(
    r"(docs|findings|\.ci)/.*|.*\.md|deploy/site/keywords\.toml|bench/figures\.json"
)
_TEST_FILE = re.compile(r"tests/(.+/)?test_\w+\.py")
MISSING, STALE = "missing", "stale"


def find_overrides(arguments: Sequence[str], environ: Mapping[str, str]) -> list[str]:
    """Return the names of the settings that make a run differ from the standard run."""
    variables = [name for name in (*VARIABLES, "PYTEST_ADDOPTS") if environ.get(name)]
    return ["ARGS", *variables] if arguments else variables


def _git(root: Path, *arguments: str) -> str:
    return subprocess.check_output(("git", "-C", root, *arguments), text=True)


class Sources:
    """A snapshot of the files in the working tree that Git does not ignore."""

    def __init__(self, root: Path) -> None:
        untracked = _git(root, "ls-files", "-z", "--others", "--exclude-standard").split("\0")
        paths = {*_git(root, "ls-files", "-z").split("\0"), *untracked} - {""}
        modified = _git(root, "diff", "-z", "--name-only", "--no-renames", "HEAD").split("\0")
        self._uncommitted = {*modified, *untracked} - {""}
        self._commit = _git(root, "rev-parse", "HEAD")[:10]
        self._files: dict[str, tuple[str, int]] = {}
        for path in sorted(paths):
            try:
                content, modified_at_ns = self._read(root / path)
            except (FileNotFoundError, IsADirectoryError):
                continue  # A deleted file, or a nested repository.
            self._files[path] = hashlib.sha256(content).hexdigest(), modified_at_ns

    @staticmethod
    def _read(path: Path) -> tuple[bytes, int]:
        """Return what Git would store for a file, and its modification time."""
        status = path.lstat()
        if stat.S_ISLNK(status.st_mode):
            content = b"l" + os.fsencode(path.readlink())
        else:
            content = (b"x" if status.st_mode & stat.S_IXUSR else b"-") + path.read_bytes()
        return content, status.st_mtime_ns

    def _select_inputs(self, paths: Iterable[str], suite: str) -> list[str]:
        """Return the paths of the files that a suite's result depends on, in sorted order."""
        inputs = {*paths} - {*_OUTPUTS}
        if not SUITES[suite].reads_all_files:
            inputs -= {*filter(_DOCUMENTATION.fullmatch, inputs)}
            # Nothing imports a test module, so it only affects the suites that run it.
            tests = filter(_TEST_FILE.fullmatch, inputs)
            inputs -= {path for path in tests if not SUITES[suite].contains(path)}
        return sorted(inputs)

    def compute_hash(self, suite: str) -> str:
        """Return the hash of the names and contents of the files that a suite depends on."""
        files = [(path, self._files[path][0]) for path in self._select_inputs(self._files, suite)]
        return hashlib.sha256(json.dumps(files).encode()).hexdigest()[:20]

    def is_dirty(self, suite: str) -> bool:
        """Return whether a suite's files differ from the last commit."""
        return bool(self._select_inputs(self._uncommitted, suite))

    def describe_commit(self, suite: str) -> str:
        """Return the commit, with the suffix `-dirty` if the suite's files differ from it."""
        return self._commit + "-dirty" * self.is_dirty(suite)

    def list_changes(self, later: Sources, suite: str) -> list[str]:
        """Return the suite's files that were written since, even if the change was reverted."""
        changed = {path for path, _ in self._files.items() ^ later._files.items()}
        return self._select_inputs(changed, suite)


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
            suite: Entry(**{**fields, "outcome": Outcome(fields["outcome"])})
            for suite, fields in entries.items()
            if suite in SUITES
        }

    def find(self, suite: str) -> Entry | None:
        """Return a suite's entry, unless it is missing or stale."""
        entry = self._load().get(suite)
        return entry if entry and entry.sources == self._sources.compute_hash(suite) else None

    def get_state(self, suite: str) -> str:
        """Return a suite's outcome for the current sources, or else `MISSING` or `STALE`."""
        if entry := self.find(suite):
            return entry.outcome
        return STALE if suite in self._load() else MISSING

    def is_recordable(self, suite: str) -> bool:
        """Return whether a suite would test the files that its hash covers."""
        return not (SUITES[suite].needs_commit and self._sources.is_dirty(suite))

    def add(self, suite: str, result: Result) -> str:
        """Store a result. Return why it was not stored, or "" if it was."""
        if changes := self._sources.list_changes(Sources(self._root), suite):
            return f"{changes[0]} changed during the run"
        entry = Entry(
            **vars(result),
            date=datetime.datetime.now(datetime.UTC).strftime("%Y-%m-%d %H:%M UTC"),
            commit=self._sources.describe_commit(suite),
            sources=self._sources.compute_hash(suite),
        )
        # Lock the directory, because the file is replaced.
        lock = os.open(self._path.parent, os.O_RDONLY)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX)
            state = self.get_state(suite)
            if result.outcome is Outcome.NOT_RUN and state in (Outcome.PASSED, Outcome.FAILED):
                # Otherwise, a run without root would hide a failure from `make release`.
                return f"it {state} in an earlier run"
            entries = {**self._load(), suite: entry}
            fields = {name: dataclasses.asdict(entries[name]) for name in sorted(entries)}
            temporary = Path(f"{self._path}.new")
            temporary.write_text(json.dumps(fields, indent=2) + "\n")
            temporary.replace(self._path)
        finally:
            os.close(lock)
        return ""

    def list_problems(self, waived: Collection[str] = ()) -> Iterator[str]:
        """Yield what blocks a release, followed by the command that fixes it.

        `waived` names the suites that are accepted if they could not run.
        """
        states = {suite: self.get_state(suite) for suite in SUITES}
        blocking = [state for state in (MISSING, Outcome.FAILED, STALE) if state in states.values()]
        for state in blocking:
            yield f"{state} tests: {' '.join(name for name in states if states[name] == state)}"
        not_run = {
            suite: entry.reason
            for suite in SUITES
            if (entry := self.find(suite)) and entry.outcome is Outcome.NOT_RUN
            if suite not in waived
        }
        for reason in dict.fromkeys(not_run.values()):
            names = (name for name in not_run if not_run[name] == reason)
            yield f"not run: {' '.join(names)} ({reason})"
        if blocking or not_run:
            yield f"run `make test SUITE={ALL}`, which runs only these suites, and commit {RECORD}"
        if not_run:
            yield "if no machine can run a suite, release with ARGS=--without=SUITE"

    def format_tables(self) -> str:
        """Return Markdown tables of the suites and the skipped tests."""
        entries = {suite: entry for suite in SUITES if (entry := self.find(suite))}
        columns = ("Suite", "Result", "Tests", "Skipped", "Duration", "Date", "Commit")
        rows = [
            (suite, *_format_cells(entries[suite]))
            if suite in entries
            else (suite, self.get_state(suite), "", "", "", "", "")
            for suite in SUITES
        ]
        skips = [(str(count), why) for why, count in count_skips(entries.values()).most_common()]
        tables = _format_table(columns, rows), _format_table(("Skipped tests", "Reason"), skips)
        return "\n".join(tables)


def _format_cells(entry: Entry) -> tuple[str, ...]:
    minutes, seconds = divmod(entry.duration_s, 60)
    return (
        f"{entry.outcome} ({entry.reason})" if entry.reason else entry.outcome,
        str(entry.tests or ""),
        str(sum(entry.skipped.values()) or ""),
        f"{minutes} min {seconds} s",
        entry.date,
        entry.commit,
    )


def _format_table(header: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    lines = (header, ["---"] * len(header), *rows)
    escaped = ([cell.replace("|", r"\|") for cell in line] for line in lines)
    return "".join(f"| {' | '.join(line)} |\n" for line in escaped)


if __name__ == "__main__":
    print(Record().format_tables(), end="")
