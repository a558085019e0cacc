"""Every test belongs to a suite, and the runner reports what it could not run."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests import run, suites
from tests.groups import GROUPS, is_outside_group
from tests.suites import ALIASES, ROOT, SUITES, Suite, select


def test_every_test_file_belongs_to_a_suite() -> None:
    paths = [path for suite in SUITES.values() for path in suite.list_paths()]

    def is_in_a_group(file: Path) -> bool:
        relative_path = file.relative_to("tests").as_posix()
        return any(
            any(map(file.is_relative_to, group.paths))
            and not is_outside_group(group.name, relative_path)
            for group in GROUPS
            if group.name not in ("containers", "relay", "shared", "short_sim")  # Parts of files.
        )

    files = [file.relative_to(ROOT) for file in ROOT.glob("tests/**/test_*.py")]
    ungrouped = [file for file in files if not is_in_a_group(file)]
    assert [file for file in ungrouped if not any(map(file.is_relative_to, paths))] == []
    # `fuzz-long` covers all of tests/unit, which must not hide a file that CI omits.
    assert [file for file in ungrouped if file.parts[1] in ("unit", "trace", "sim", "e2e")] == []


def test_ci_runs_every_group() -> None:
    groups = {group for suite in select(["ci"]).values() for group in suite.groups}
    assert groups == {group.name for group in GROUPS}


def test_every_path_of_a_suite_exists() -> None:
    patterns = [f"tests/{path}" for suite in SUITES.values() for path in suite.paths]
    patterns += [path for group in GROUPS for path in group.paths]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


def test_paths_in_the_arguments_replace_those_of_the_suite() -> None:
    suite = Suite("", command=("pytest",), paths=("trace",))
    assert suite.build_command(["-x"]) == ["pytest", "tests/trace", "-x"]
    assert suite.build_command(["tests/sim"]) == ["pytest", "tests/sim"]


@pytest.mark.parametrize(
    ("names", "status", "summary"),
    [
        (["good"], 0, "passed: good"),
        (["good", "bad"], 1, "passed: good; failed: bad"),
        (["both"], 0, "passed: good; not run: root (requires root on Debian)"),
        (["root"], 1, "not run: root (requires root on Debian)"),
        (["offline"], 0, "not run: offline (packages could not be downloaded)"),
    ],
)
def test_the_summary_names_every_suite(
    names: list[str],
    status: int,
    summary: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    table = {
        "good": Suite("", command=("true",)),
        "bad": Suite("", command=("false",)),
        "root": Suite("", command=("true",), needs_root=True),
        "offline": Suite("", command=("sh", "-c", "exit 77")),
    }
    monkeypatch.setattr(suites, "SUITES", table)
    monkeypatch.setitem(ALIASES, "both", ("good", "root"))
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    assert run.run_suites(names, []) == status
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.startswith("FAILED" if status else "OK")
    assert last.endswith(f" s; {summary}")
