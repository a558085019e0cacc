"""`make test`: runs suites from `tests.suites`, and ends with one summary line.

What each group says is shown when it has ended. It stays in `build/tests/`, as do the durations of
all tests in JUnit's XML.

Groups are forks of this process, which has imported what they need, and share one server of forks
(`tests/support/forked.py`). Importing it for each took as long as 30 s of tests.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn
from xml.etree import ElementTree

import pytest

from tests.groups import GROUPS, Group
from tests.suites import ALIASES, DEFAULT, SUITES, Suite, select
from tests.support import forked
from tests.support.suite import UNAVAILABLE

REPORTS = Path("build/tests")
# They wait for processes most of the time, but processors must be there for what they wait for.
AT_ONCE = 3
SLOWEST = 15
# A sixth of the usual share. With a thirtieth, they got next to nothing beside other programs.
LOW = 8
DOTS = re.compile(r"[.sxX]+ +\[ *\d+%\]")


@dataclass(frozen=True)
class Ended:
    """How a group's pytest ended. `used_s` is the processor time of its processes."""

    group: Group
    code: int
    took_s: float
    used_s: float


class Run:
    """All groups, each a process."""

    def __init__(self, groups: Sequence[Group], arguments: Sequence[str]) -> None:
        self._arguments = arguments
        self._waiting = [*groups]
        self._running: dict[int, tuple[Group, float]] = {}

    def play(self) -> Iterator[Ended]:
        """Run all to their ends, and say how each ended."""
        while self._start_ready() or self._running:
            pid, status, usage = os.wait4(-1, 0)
            if pid in self._running:
                group, began = self._running.pop(pid)
                used_s = usage.ru_utime + usage.ru_stime
                code = os.waitstatus_to_exitcode(status)
                yield Ended(group, code, time.monotonic() - began, used_s)

    def _start_ready(self) -> bool:
        """Start those whose turn it is; whether there were any."""
        patient = [group for group in self._waiting if group.is_patient]
        light = [group for group in self._waiting if group.is_light]
        others = [group for group in self._waiting if group not in (*patient, *light)]
        running = [group.is_patient for group, _ in self._running.values() if not group.is_light]
        # Once those that only compute have ended, there is a processor for one more.
        limit = AT_ONCE if patient or any(running) else AT_ONCE + 1
        now = patient + light + others[: limit - running.count(False)]
        for group in now:
            self._waiting.remove(group)
            pid = os.fork()
            if pid == 0:
                become(group, self._arguments)
            self._running[pid] = group, time.monotonic()
        if not self._waiting and all(group.is_patient for group, _ in self._running.values()):
            # There is no group left to which they should give way.
            for pid in self._running:
                set_session_nice(pid, 0)
        return bool(now)

    def stop(self) -> None:
        """End all that run; they take their clusters with them."""
        for pid in self._running:
            os.kill(pid, signal.SIGTERM)
        for pid in self._running:
            os.waitpid(pid, 0)


def set_session_nice(pid: int, nice: int) -> None:
    """Where Linux shares out the processor by sessions, a process's own nice counts within one."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def become(group: Group, extra: Sequence[str]) -> NoReturn:
    """Run a group's pytest in this process."""
    os.setsid()
    if group.is_patient:
        os.nice(LOW)
        set_session_nice(os.getpid(), LOW)
    with output_of(group).open("w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    arguments = (*group.paths, "-m", group.name, "-rsfE", "-p", "no:cacheprovider")
    command = ("pytest", *arguments, *extra, f"--junitxml={report_of(group)}")
    forked.show((sys.executable, "-m", *command))
    sys.argv = [*command]
    code = 1
    try:
        code = int(pytest.main())
        if extra and code == pytest.ExitCode.NO_TESTS_COLLECTED:
            code = 0  # A filter such as -k need not match tests in every group.
    finally:
        # Temporary folders are removed there.
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)


@contextlib.contextmanager
def server_of_forks() -> Iterator[None]:
    """One server for all groups."""
    address = f"skep-tests-{os.getpid()}"
    pid = os.fork()
    if pid == 0:
        # Its forks are commands and managers, which must not share a caller's low priority.
        os.setsid()
        forked.serve(address)
        os._exit(0)
    os.environ[forked.SHARED] = address
    try:
        yield
    finally:
        del os.environ[forked.SHARED]
        os.kill(pid, signal.SIGKILL)


def run_groups(groups: Sequence[Group], arguments: Sequence[str]) -> list[Ended]:
    """Run groups concurrently, and print their output, durations and failures."""
    forked.load()
    shutil.rmtree(REPORTS, ignore_errors=True)
    REPORTS.mkdir(parents=True)
    run, ended = Run(groups, arguments), []
    with server_of_forks():
        try:
            for result in run.play():
                ended.append(result)
                tell(result)
        except BaseException:
            run.stop()
            raise
    print("\n".join(durations(ended)))
    for result in ended:
        if result.code:
            # Repeated here, because CI systems keep only the end of a long output.
            print(f"\nfailed: {result.group.name}", *failures(result.group), sep="\n")
    return ended


def run_command(suite: Suite, arguments: Sequence[str]) -> int:
    """Prepare and run the command of a suite, and return its exit status."""
    commands = []
    if packages := suite.list_missing_packages():
        commands.append(["deploy/apt-install", *packages])
    if suite.targets:
        commands.append(["make", "--no-print-directory", *suite.targets, "ARGS="])
    for command in (*commands, suite.build_command(arguments)):
        with subprocess.Popen(command, env={**os.environ, **suite.environment}) as process:
            try:
                status = process.wait()
            except KeyboardInterrupt:
                # Let it remove its clusters. After Ctrl-C, it has already received the signal.
                if not os.isatty(0):
                    process.terminate()
                process.wait()
                raise
        if status:
            return status
    return 0


def run_suites(names: Sequence[str], arguments: Sequence[str]) -> int:
    """Run suites, print a summary line, and return the exit status."""
    started_at = time.monotonic()
    selected = select(names)
    not_run = {name: why for name, suite in selected.items() if (why := suite.find_obstacle())}
    is_incomplete = any(name in not_run for name in names)
    selected = {name: suite for name, suite in selected.items() if name not in not_run}
    wanted = {group for suite in selected.values() for group in suite.groups}
    groups = [group for group in GROUPS if group.name in wanted]
    ended = run_groups(groups, arguments) if groups else []
    counts = count_tests(ended)
    failed_groups = {result.group.name for result in ended if result.code}
    failed = [name for name, suite in selected.items() if failed_groups & {*suite.groups}]
    # One at a time, after the groups: their clusters need the CPUs to send heartbeats on time.
    for name, suite in selected.items():
        if suite.command:
            print(f"\n== {name}: {suite.description}", flush=True)
            status = run_command(suite, arguments)
            if status == UNAVAILABLE:
                not_run[name] = "packages could not be downloaded"
            elif status:
                failed.append(name)
    outcomes = {
        "passed": [name for name in selected if name not in (*failed, *not_run)],
        "failed": failed,
        "not run": [f"{name} ({why})" for name, why in not_run.items()],
    }
    parts = [f"{outcome}: {', '.join(suites)}" for outcome, suites in outcomes.items() if suites]
    verdict = "FAILED" if failed or is_incomplete else "OK"
    print(f"\n{verdict}{counts} in {time.monotonic() - started_at:.0f} s; {'; '.join(parts)}")
    return int(verdict != "OK")


def count_tests(ended: Sequence[Ended]) -> str:
    """Return the numbers of tests for the summary line, or "" if no group ran."""
    reports = [report_of(result.group) for result in ended if report_of(result.group).exists()]
    tests = [test for report in reports for test in ElementTree.parse(report).iter("testcase")]
    outcomes = [{child.tag for child in test} for test in tests]
    failed = sum(bool(tags & {"failure", "error"}) for tags in outcomes)
    skipped = sum("skipped" in tags for tags in outcomes)
    return f" ({len(tests)} tests, {failed} failed, {skipped} skipped)" if ended else ""


def main() -> int:
    """Run `python -m tests.run [SUITE...] [-- ARGUMENT...]`."""
    if forked.ROOM not in sys.argv:
        # What is compiled now needs not be by the next run.
        environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
        command = (sys.executable, "-m", "tests.run", *sys.argv[1:], forked.ROOM)
        os.execve(sys.executable, command, environ)
    words = sys.argv[1:-1]
    separator = words.index("--") if "--" in words else len(words)
    names, arguments = " ".join(words[:separator]).replace(",", " ").split(), words[separator + 1 :]
    if unknown := [name for name in names if name not in (*SUITES, *ALIASES)]:
        sys.exit(f"unknown suite: {', '.join(unknown)}; `make help` lists the suites")
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    return run_suites(names or [DEFAULT], arguments)


def report_of(group: Group) -> Path:
    """Where the durations of its tests are."""
    return REPORTS / f"{group.name}.xml"


def output_of(group: Group) -> Path:
    """The output of its pytest."""
    return REPORTS / f"{group.name}.log"


def said(group: Group) -> list[str]:
    """The lines of its pytest."""
    return output_of(group).read_text(errors="replace").splitlines()


def failures(group: Group) -> list[str]:
    """The failed tests, each with the first line of its reason. If pytest ended within a test, they
    are its last lines."""
    lines = said(group)
    return [line for line in lines if line.startswith(("FAILED ", "ERROR "))] or lines[-SLOWEST:]


def tell(ended: Ended) -> None:
    """Show what a group said, but for its progress."""
    lines = [line for line in said(ended.group) if not DOTS.fullmatch(line)]
    print(f"== {ended.group.name}: {ended.group.what}", *lines, "", sep="\n", flush=True)


def durations(ended: list[Ended]) -> Iterator[str]:
    """A table of groups, and one of the slowest files."""
    yield f"{'group':12} {'tests':>6} {'took':>8} {'processor':>11}"
    files: dict[str, float] = defaultdict(float)
    for each in sorted(ended, key=lambda each: -each.took_s):
        report = report_of(each.group)
        tests = [*ElementTree.parse(report).iter("testcase")] if report.exists() else []
        yield f"{each.group.name:12} {len(tests):6} {each.took_s:6.0f} s {each.used_s:9.0f} s"
        for test in tests:
            files[f"{test.get('classname')} ({each.group.name})"] += float(test.get("time", 0))
    yield "\nslowest files"
    for name, took_s in sorted(files.items(), key=lambda each: -each[1])[:SLOWEST]:
        yield f"{took_s:6.0f} s  {name}"


if __name__ == "__main__":
    sys.exit(main())
