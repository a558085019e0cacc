"""Every test belongs to a suite, and the runner reports what it skipped or could not run."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests import packages
from tests.groups import GROUPS, is_outside_group
from tests.results import NO_TESTS, Outcome, Result, format_skips, format_summary, judge
from tests.suites import ALL, DOCS, PARTS, ROOT, SUITES, qualify, select
from tests.support.suite import Unavailable

MAX_SUITES = 15


def test_every_test_file_belongs_to_a_suite() -> None:
    def is_in_a_group(file: Path) -> bool:
        relative_path = file.relative_to("tests").as_posix()
        return any(
            any(map(file.is_relative_to, group.paths))
            and not is_outside_group(group.name, relative_path)
            for group in GROUPS
            if group.name not in ("containers", "relay", "shared", "short_sim")  # Parts of files.
        )

    commands = {file for name in select(ALL) for file in PARTS[name].list_files()}
    files = [*ROOT.glob("tests/**/test_*.py"), *ROOT.glob("tests/**/*_test.py")]
    relative_paths = [file.relative_to(ROOT) for file in files]
    ungrouped = [file for file in relative_paths if not is_in_a_group(file)]
    assert [file for file in ungrouped if str(file) not in commands] == []
    # Other parts repeat tests from these directories, which must not hide a file that CI omits.
    assert [file for file in ungrouped if file.parts[1] in ("unit", "trace", "sim", "e2e")] == []


def test_all_is_the_union_of_a_few_suites() -> None:
    assert {part for suite in SUITES for part in select(suite)} == {*select(ALL)}
    assert len(SUITES) <= MAX_SUITES
    assert all(select(qualify(part)) == [part] for part in PARTS)


def test_ci_runs_every_group_except_the_benchmark_trials() -> None:
    groups = {group.name for group in GROUPS}
    assert {name for name, part in PARTS.items() if not part.command} == groups
    assert groups - {*select("ci")} == {"benches"}


def test_every_path_of_a_part_exists() -> None:
    patterns = [f"tests/{path}" for part in PARTS.values() for path in part.paths]
    patterns += [path for group in GROUPS for path in group.paths]
    assert [pattern for pattern in patterns if not any(ROOT.glob(pattern))] == []


def test_documentation_suite_shares_no_part_and_has_the_unit_tests_that_read_pages() -> None:
    others = {part for name, suite in SUITES.items() if name != DOCS for part in suite.parts}
    assert others.isdisjoint(SUITES[DOCS].parts)
    readers = ("test_documents.py", "client/test_docs.py", "deploy/test_site.py")
    assert {f"tests/unit/{name}" for name in readers} <= {*PARTS["checks"].list_files()}


def test_every_mentioned_suite_exists() -> None:
    patterns = (
        "*.md",
        "*.yml",
        ".ci/*",
        "docs/**/*.md",
        "tests/**/*.py",
        "bench/**/*.py",
    )
    unknown = []
    for path in (path for pattern in patterns for path in ROOT.glob(pattern)):
        for names in re.findall(r'SUITE=("[a-z_/ -]+"|[a-z][\w/-]*)', path.read_text()):
            for name in names.strip('"').split():
                try:
                    select(name)
                except LookupError:
                    unknown.append(f"{path.relative_to(ROOT)}: {name}")
    assert [
        mention for mention in unknown if not mention.endswith(": name")
    ] == []  # A placeholder.


def test_missing_tools_are_mapped_to_packages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "nft").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    tools = ("nft", "chromedriver", "restic", __file__)
    assert packages.list_missing(tools) == ["chromium", "chromium-driver", "restic"]


def test_skips_are_counted_by_reason_in_a_real_report(tmp_path: Path) -> None:
    (tmp_path / "test_module.py").write_text(
        "import pytest\npytest.skip('requires a GPU', allow_module_level=True)\n"
    )
    (tmp_path / "test_cases.py").write_text(
        "import pytest\n"
        "def test_passes(): pass\n"
        "@pytest.mark.parametrize('n', [1, 2])\n"
        "def test_skips(n): pytest.skip('requires root')\n"
        "def test_known_bug(): pytest.xfail('a bug')\n"
    )
    command = (sys.executable, "-m", "pytest", "--disable-plugin-autoload", "--junitxml=report.xml")
    status = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False).returncode
    result = judge(status, 2.0, tmp_path / "report.xml")
    skipped = {"requires a GPU": 1, "requires root": 2, "expected failure: a bug": 1}
    assert result == Result(Outcome.PASSED, "", 2, 5, 0, skipped)
    assert format_summary("OK", {"a/b": result}, 3.0).splitlines()[-1] == (
        'OK in 3 s (5 tests, 0 failed, 4 skipped: 2 "requires root", 1 "requires a GPU", '
        '1 "expected failure: a bug"); passed: a/b'
    )


SKIPPED = '<testcase><skipped message="requires root"/></testcase>'
OFFLINE = f'<testcase><skipped message="{Unavailable("no route")}"/></testcase>'


@pytest.mark.parametrize(
    ("status", "cases", "outcome", "reason"),
    [
        (0, f"<testcase/>{SKIPPED}", Outcome.PASSED, ""),
        (0, SKIPPED * 2, Outcome.NOT_RUN, "all tests were skipped: requires root"),
        (
            0,
            f"<testcase/>{OFFLINE}",
            Outcome.NOT_RUN,
            "some tests were skipped: download unavailable: no route",
        ),
        (5, SKIPPED, Outcome.NOT_RUN, "all tests were skipped: requires root"),
        (5, "", Outcome.FAILED, NO_TESTS),
        (0, "<testcase><error/></testcase>", Outcome.FAILED, "exit status 0"),
        (2, "<testcase/>", Outcome.FAILED, "exit status 2"),
        (0, "<truncated", Outcome.FAILED, "exit status 0, without a report"),
    ],
)
def test_a_part_passes_only_if_a_test_did(
    status: int, cases: str, outcome: Outcome, reason: str, tmp_path: Path
) -> None:
    report = tmp_path / "report.xml"
    report.write_text(f"<testsuite>{cases}</testsuite>")
    result = judge(status, 0.0, report)
    assert (result.outcome, result.reason) == (outcome, reason)


def test_rare_skip_reasons_are_summed_up() -> None:
    assert format_skips(Counter(a=9, b=8, c=7, d=6, e=2, f=1)) == (
        '33 skipped: 9 "a", 8 "b", 7 "c", 6 "d", 3 for the other reasons above'
    )
