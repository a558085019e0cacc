"""The test record follows the sources, lets a run resume, and decides whether to release."""

from __future__ import annotations

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path

import pytest

from tests import packages, record, run, suites
from tests.record import RECORD, Record, Sources, find_overrides
from tests.results import Outcome, Result
from tests.suites import Suite

pytestmark = pytest.mark.slow


PASSED = Result(Outcome.PASSED, duration_s=61, tests=3, skipped={"requires a GPU": 1})
FAILED = Result(Outcome.FAILED, "exit status 1")
NOT_RUN = Result(Outcome.NOT_RUN, "requires root on Debian")
# Logs its name, and then runs the script of that name in the ignored directory, if there is one.
SCRIPT = 'echo "$0" >>build/log; if [ -e "build/$0" ]; then . "build/$0"; fi'


def git(*arguments: str) -> None:
    identity = ("-c", "user.name=Test", "-c", "user.email=test@example.com")
    subprocess.run(("git", *identity, *arguments), check=True, capture_output=True)


def write(path: str, text: str = "changed") -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


@pytest.fixture(autouse=True)
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory: a repository with the suites `one`, `two` and `pages`."""
    monkeypatch.chdir(tmp_path)
    for path in ("skep/code.py", "tests/test_code.py", "docs/page.md", "build/log"):
        write(path, "")
    write(".gitignore", "build\n")
    Path("skep/link").symlink_to("../tests")
    git("init")
    git("add", ".")
    git("commit", "--message", "Start")
    table = {
        name: Suite(
            "",
            command=("sh", "-c", SCRIPT, name),
            needs_root=False,
            reads_all_files=name == "pages",
        )
        for name in ("one", "two", "pages")
    }
    for module in (suites, record, run):
        monkeypatch.setattr(module, "SUITES", table)
    monkeypatch.setattr(packages, "is_root_on_debian", lambda: False)
    return tmp_path


def run_and_list(*names: str, recording: bool = True) -> tuple[int, list[str]]:
    """Return the exit status of a run, and the suites that it started."""
    write("build/log", "")
    status = run.run_suites(names, [], Record(Path.cwd()) if recording else None)
    return status, Path("build/log").read_text().split()


def list_states() -> list[str]:
    return [*map(Record(Path.cwd()).get_state, ("one", "two", "pages"))]


@pytest.mark.parametrize(
    ("change", "invalidated"),
    [
        ("echo x >skep/code.py", ["one", "pages"]),
        ("touch tests/untracked.py", ["one", "pages"]),
        ("rm skep/code.py", ["one", "pages"]),
        ("mv skep/code.py skep/core.py", ["one", "pages"]),
        ("chmod +x skep/code.py", ["one", "pages"]),
        ("ln -sfn ../docs skep/link", ["one", "pages"]),
        ("echo x >docs/page.md", ["pages"]),
        ("touch docs/diagram.svg", ["pages"]),
        ("touch README.md", ["pages"]),
        ("touch CHANGELOG.md", ["pages"]),
        ("mkdir bench; touch bench/figures.json", ["pages"]),
        ("mkdir findings; touch findings/tool.sh", ["pages"]),
        ("mkdir .ci; touch .ci/run", ["pages"]),
        ("mkdir docs/images; touch docs/images/ui.webp", []),
        (f"touch {RECORD} build/output skep/code.py", []),
    ],
)
def test_changes_invalidate_the_suites_that_depend_on_them(
    change: str, invalidated: list[str], root: Path
) -> None:
    def compute_hashes() -> dict[str, str]:
        sources = Sources(root)
        return {suite: sources.compute_hash(suite) for suite in ("one", "pages")}

    before = compute_hashes()
    subprocess.run(change, shell=True, check=True)
    after = compute_hashes()
    assert [suite for suite in before if before[suite] != after[suite]] == invalidated
    git("add", "--all")
    git("commit", "--allow-empty", "--message", "Change")
    assert compute_hashes() == after


def test_a_test_file_invalidates_only_the_suites_that_read_it(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(suites.SUITES, "two", Suite("", ("test_code.py",)))
    before = Sources(root)
    write("tests/test_code.py")
    after, names = Sources(root), ("one", "two", "pages")
    assert [name for name in names if before.list_changes(after, name)] == ["two", "pages"]
    changed = [name for name in names if before.compute_hash(name) != after.compute_hash(name)]
    assert changed == ["two", "pages"]


def test_only_a_standard_run_is_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    assert find_overrides([], {"PATH": "/bin", "SEED": "", "SKEP_TEST_STACKS": "x"}) == []
    variables = [
        "SEED",
        "DEBIAN",
        "MINUTES",
        "PYTEST_ADDOPTS",
        "SKEP_TEST_ENGINE",
        "SKEP_TEST_LONG",
    ]
    assert sorted(find_overrides([], dict.fromkeys(variables, "2"))) == sorted(variables)
    assert run.open_record(["-k", "x"]) is None
    monkeypatch.setenv("SEED", "2")
    assert run.open_record([]) is None


def test_plain_run_neither_reads_nor_writes_the_record() -> None:
    assert run_and_list("one", "two", recording=False) == (0, ["one", "two"])
    assert not Path(RECORD).exists()
    run_and_list("one")
    assert run_and_list("one", recording=False) == (0, ["one"])


def test_run_resumes_with_the_suites_that_have_not_passed() -> None:
    write("build/two", "exit 1")
    assert run_and_list("all") == (1, ["one", "two", "pages"])
    assert list_states() == ["passed", "failed", "passed"]
    write("build/two", "")
    assert run_and_list("all") == (0, ["two"])
    assert run_and_list("all") == (0, [])
    write("docs/page.md")
    assert run_and_list("all") == (0, ["pages"])
    write("skep/code.py")
    assert run_and_list("two") == (0, ["two"])
    assert list_states() == ["stale", "passed", "stale"]


def test_interrupted_suite_is_not_recorded(monkeypatch: pytest.MonkeyPatch) -> None:
    run_process = run.run_process

    def interrupt_two(command: list[str], suite: Suite) -> int:
        if "two" in command:
            raise KeyboardInterrupt
        return run_process(command, suite)

    with monkeypatch.context() as patch:
        patch.setattr(run, "run_process", interrupt_two)
        assert run_and_list("all") == (130, ["one"])
    assert list_states() == ["passed", "missing", "missing"]
    assert run_and_list("all") == (0, ["two", "pages"])


@pytest.mark.parametrize(
    ("script", "states"),
    [
        ("echo x >skep/code.py", ["stale", "missing", "missing"]),
        ("echo x >skep/code.py; : >skep/code.py", ["passed", "missing", "missing"]),
        ("echo x >docs/page.md", ["passed", "passed", "missing"]),
    ],
)
def test_result_is_not_recorded_if_its_sources_changed_during_the_run(
    script: str, states: list[str]
) -> None:
    os.utime("skep/code.py", (0, 0))
    write("build/two", script)
    assert run_and_list("all") == (1, ["one", "two", "pages"])
    assert list_states() == states


@pytest.mark.parametrize(
    ("suite", "reason"),
    [
        (Suite("", command=("true",)), "requires root on Debian"),
        (
            Suite("", command=("true",), tools=("no-such-tool",), needs_root=False),
            "requires no-such-tool",
        ),
        (
            Suite("", command=("sh", "-c", "exit 77"), needs_root=False),
            "its packages could not be downloaded",
        ),
    ],
)
def test_suite_that_cannot_run_is_recorded_with_the_reason(
    suite: Suite, reason: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setitem(suites.SUITES, "two", suite)
    assert run_and_list("all") == (1, ["one", "pages"])
    summary = capsys.readouterr().out.splitlines()[-1]
    assert summary.startswith("INCOMPLETE")
    assert summary.endswith(f"; passed: one, pages; not run: two ({reason})")
    assert json.loads(Path(RECORD).read_text())["two"]["reason"] == reason
    assert list_states() == ["passed", "not run", "passed"]
    assert run_and_list("two") == (1, [])


def test_suite_is_not_recorded_as_passed_on_a_machine_that_would_skip_tests(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(suites.SUITES, "two", replace(suites.SUITES["two"], needs_root=True))
    monkeypatch.setattr(packages, "is_root_on_debian", lambda: True)
    monkeypatch.setattr(packages, "APT_INSTALL", "false")
    monkeypatch.setattr(packages, "COMMON", ("sh",))
    monkeypatch.setattr(packages, "OPTIONAL", ("no-such-tool",))
    assert run_and_list("all") == (1, ["one", "pages"])
    assert next(Record(root).list_problems()) == "not run: two (requires no-such-tool)"
    assert run_and_list("two", recording=False) == (0, ["two"])


def test_suite_that_cannot_run_does_not_hide_a_failure(root: Path) -> None:
    Record(root).add("one", FAILED)
    assert Record(root).add("one", NOT_RUN) == "it failed in an earlier run"
    assert list_states()[0] == "failed"


def test_concurrent_runs_keep_all_entries(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    names = [f"suite{number}" for number in range(12)]
    for name in names:
        monkeypatch.setitem(suites.SUITES, name, Suite(""))
    snapshot = Sources(root)
    monkeypatch.setattr(record, "Sources", lambda root: snapshot)
    with ThreadPoolExecutor(len(names)) as pool:
        assert not any([*pool.map(lambda name: Record(root).add(name, PASSED), names)])
    assert json.loads(Path(RECORD).read_text()).keys() == {*names}


def test_commit_is_marked_if_the_tested_files_were_uncommitted(root: Path) -> None:
    write("docs/page.md")
    commit = Sources(root).describe_commit("one")
    assert subprocess.check_output(("git", "rev-parse", "HEAD"), text=True).startswith(commit)
    assert Sources(root).describe_commit("pages") == f"{commit}-dirty"


def test_suite_that_tests_the_last_commit_waits_for_uncommitted_code(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(suites.SUITES, "two", replace(suites.SUITES["two"], needs_commit=True))
    write("skep/code.py")
    assert run_and_list("one", "two") == (1, ["one"])
    git("commit", "--all", "--message", "Change")
    assert run_and_list("one", "two") == (0, ["two"])


def test_release_requires_a_complete_and_current_record(root: Path) -> None:
    Record(root).add("one", FAILED)
    Record(root).add("pages", PASSED)
    write("docs/page.md")
    assert [*Record(root).list_problems(["one", "two", "pages"])] == [
        "missing tests: two",
        "failed tests: one",
        "stale tests: pages",
        f"run `make test SUITE=all`, which runs only these suites, and commit {RECORD}",
    ]
    for suite, result in {"one": PASSED, "two": NOT_RUN, "pages": PASSED}.items():
        Record(root).add(suite, result)
    assert next(Record(root).list_problems()) == "not run: two (requires root on Debian)"
    assert [*Record(root).list_problems(["two"])] == []
    tables = Record(root).format_tables()
    assert "| one | passed | 3 | 1 | 1 min 1 s | " in tables
    assert "| two | not run (requires root on Debian) | " in tables
    assert "| 2 | requires a GPU |" in tables
