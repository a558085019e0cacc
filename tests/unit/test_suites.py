"""Every test belongs to a suite, and the runner reports what it skipped or could not run."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from tests import packages
from tests.results import NO_TESTS, Outcome, Result, format_skips, format_summary, judge
from tests.suites import ALL, ROOT, SUITES
from tests.support.suite import Unavailable


@pytest.mark.slow
def test_every_test_file_belongs_to_a_suite() -> None:
    files = [str(file.relative_to(ROOT)) for file in ROOT.glob("tests/**/test_*.py")]
    suites = SUITES.values()
    assert [file for file in files if not any(suite.contains(file) for suite in suites)] == []


def test_every_path_of_a_suite_exists() -> None:
    paths = [ROOT / "tests" / path for suite in SUITES.values() for path in suite.paths]
    assert [path for path in paths if not path.exists()] == []


@pytest.mark.slow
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
                if name not in (*SUITES, ALL):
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


@pytest.mark.slow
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
    assert format_summary("OK", {"fast": result}, 3.0).splitlines()[-1] == (
        'OK in 3 s (5 tests, 0 failed, 4 skipped: 2 "requires root", 1 "requires a GPU", '
        '1 "expected failure: a bug"); passed: fast'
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
def test_a_suite_passes_only_if_a_test_did(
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
