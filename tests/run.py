"""`make test`: runs suites from `tests.suites`, and ends with one summary line.

Each group's output is printed when it finishes. The output and a JUnit XML report with the test
durations are saved in `build/tests/`.

Groups are forked from this process after it has imported their dependencies, and they share one
fork server (`tests/support/forked.py`). Importing separately in each group cost as much as 30 s of
tests.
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
# These groups mostly wait for other processes, but those processes need CPU.
MAX_CONCURRENT_GROUPS = 3
SLOWEST = 15
# A sixth of the normal CPU share. With a thirtieth, other processes starved these groups.
LOW_PRIORITY_NICE = 8
DOTS = re.compile(r"[.sxX]+ +\[ *\d+%\]")


@dataclass(frozen=True)
class GroupResult:
    """The result of a group's pytest run. `cpu_s` is the CPU time of its processes."""

    group: Group
    code: int
    duration_s: float
    cpu_s: float


class GroupRunner:
    """Runs each group in a separate process."""

    def __init__(self, groups: Sequence[Group], arguments: Sequence[str]) -> None:
        self._arguments = arguments
        self._waiting = [*groups]
        self._running: dict[int, tuple[Group, float]] = {}

    def run_all(self) -> Iterator[GroupResult]:
        """Run all groups, and yield each result as the group finishes."""
        while self._start_ready() or self._running:
            pid, status, usage = os.wait4(-1, 0)
            if pid in self._running:
                group, started_at = self._running.pop(pid)
                used_s = usage.ru_utime + usage.ru_stime
                code = os.waitstatus_to_exitcode(status)
                yield GroupResult(group, code, time.monotonic() - started_at, used_s)

    def _start_ready(self) -> bool:
        """Start the groups that can run now, and return whether there were any."""
        cpu_bound = [group for group in self._waiting if group.is_cpu_bound]
        mostly_idle = [group for group in self._waiting if group.is_mostly_idle]
        others = [group for group in self._waiting if group not in (*cpu_bound, *mostly_idle)]
        running = [
            group.is_cpu_bound for group, _ in self._running.values() if not group.is_mostly_idle
        ]
        # Once the CPU-bound groups have finished, there is capacity for one more group.
        limit = MAX_CONCURRENT_GROUPS if cpu_bound or any(running) else MAX_CONCURRENT_GROUPS + 1
        ready = cpu_bound + mostly_idle + others[: limit - running.count(False)]
        for group in ready:
            self._waiting.remove(group)
            pid = os.fork()
            if pid == 0:
                run_group_and_exit(group, self._arguments)
            self._running[pid] = group, time.monotonic()
        if not self._waiting and all(group.is_cpu_bound for group, _ in self._running.values()):
            # No higher-priority group is left, so restore the normal priority.
            for pid in self._running:
                set_session_nice(pid, 0)
        return bool(ready)

    def stop(self) -> None:
        """Terminate the running groups, which clean up their clusters."""
        for pid in self._running:
            os.kill(pid, signal.SIGTERM)
        for pid in self._running:
            os.waitpid(pid, 0)


def set_session_nice(pid: int, nice: int) -> None:
    """Set a session's nice value. With autogroups, a process's value applies only within it."""
    with contextlib.suppress(OSError):
        Path(f"/proc/{pid}/autogroup").write_text(str(nice))


def run_group_and_exit(group: Group, extra: Sequence[str]) -> NoReturn:
    """Run a group's pytest in this process."""
    os.setsid()
    if group.is_cpu_bound:
        os.nice(LOW_PRIORITY_NICE)
        set_session_nice(os.getpid(), LOW_PRIORITY_NICE)
    with get_output_path(group).open("w") as output:
        os.dup2(output.fileno(), 1)
        os.dup2(output.fileno(), 2)
    arguments = (*group.paths, "-m", group.name, "-rsfE", "-p", "no:cacheprovider")
    command = ("pytest", *arguments, *extra, f"--junitxml={get_report_path(group)}")
    forked.show((sys.executable, "-m", *command))
    sys.argv = [*command]
    code = 1
    try:
        code = int(pytest.main())
        if extra and code == pytest.ExitCode.NO_TESTS_COLLECTED:
            code = 0  # A filter such as -k need not match tests in every group.
    finally:
        # pytest removes its temporary directories in an exit handler.
        atexit._run_exitfuncs()
        sys.stdout.flush()
        os._exit(code)


@contextlib.contextmanager
def run_fork_server() -> Iterator[None]:
    """Run one fork server for all groups."""
    address = f"skep-tests-{os.getpid()}"
    pid = os.fork()
    if pid == 0:
        # It forks commands and managers, which must not inherit a caller's low priority.
        os.setsid()
        forked.serve(address)
        os._exit(0)
    os.environ[forked.SHARED] = address
    try:
        yield
    finally:
        del os.environ[forked.SHARED]
        os.kill(pid, signal.SIGKILL)


def run_groups(groups: Sequence[Group], arguments: Sequence[str]) -> list[GroupResult]:
    """Run groups concurrently, and print their output, durations and failures."""
    forked.load()
    shutil.rmtree(REPORTS, ignore_errors=True)
    REPORTS.mkdir(parents=True)
    runner, results = GroupRunner(groups, arguments), []
    with run_fork_server():
        try:
            for result in runner.run_all():
                results.append(result)
                print_output(result)
        except BaseException:
            runner.stop()
            raise
    print("\n".join(format_durations(results)))
    for result in results:
        if result.code:
            # Repeated here, because CI systems keep only the end of a long output.
            print(f"\nfailed: {result.group.name}", *list_failures(result.group), sep="\n")
    return results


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
    not_run = {
        name: reason for name, suite in selected.items() if (reason := suite.find_obstacle())
    }
    is_incomplete = any(name in not_run for name in names)
    selected = {name: suite for name, suite in selected.items() if name not in not_run}
    group_names = {group for suite in selected.values() for group in suite.groups}
    groups = [group for group in GROUPS if group.name in group_names]
    results = run_groups(groups, arguments) if groups else []
    counts = count_tests(results)
    failed_groups = {result.group.name for result in results if result.code}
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
        "not run": [f"{name} ({reason})" for name, reason in not_run.items()],
    }
    parts = [f"{outcome}: {', '.join(suites)}" for outcome, suites in outcomes.items() if suites]
    verdict = "FAILED" if failed or is_incomplete else "OK"
    print(f"\n{verdict}{counts} in {time.monotonic() - started_at:.0f} s; {'; '.join(parts)}")
    return int(verdict != "OK")


def count_tests(results: Sequence[GroupResult]) -> str:
    """Return the numbers of tests for the summary line, or "" if no group ran."""
    reports = [
        get_report_path(result.group)
        for result in results
        if get_report_path(result.group).exists()
    ]
    tests = [test for report in reports for test in ElementTree.parse(report).iter("testcase")]
    outcomes = [{child.tag for child in test} for test in tests]
    failed = sum(bool(tags & {"failure", "error"}) for tags in outcomes)
    skipped = sum("skipped" in tags for tags in outcomes)
    return f" ({len(tests)} tests, {failed} failed, {skipped} skipped)" if results else ""


def main() -> int:
    """Run `python -m tests.run [SUITE...] [-- ARGUMENT...]`."""
    if forked.ROOM not in sys.argv:
        # Write bytecode, so that the next run does not have to compile again.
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


def get_report_path(group: Group) -> Path:
    """Return the path of a group's JUnit XML report."""
    return REPORTS / f"{group.name}.xml"


def get_output_path(group: Group) -> Path:
    """Return the path of a group's pytest output."""
    return REPORTS / f"{group.name}.log"


def read_output(group: Group) -> list[str]:
    """Return the lines of a group's pytest output."""
    return get_output_path(group).read_text(errors="replace").splitlines()


def list_failures(group: Group) -> list[str]:
    """Return the summary line of each failed test, or the last lines if pytest crashed."""
    lines = read_output(group)
    return [line for line in lines if line.startswith(("FAILED ", "ERROR "))] or lines[-SLOWEST:]


def print_output(result: GroupResult) -> None:
    """Print a group's output, without the progress lines."""
    lines = [line for line in read_output(result.group) if not DOTS.fullmatch(line)]
    print(f"== {result.group.name}: {result.group.description}", *lines, "", sep="\n", flush=True)


def format_durations(results: list[GroupResult]) -> Iterator[str]:
    """Yield the lines of two tables: group durations, and the slowest files."""
    yield f"{'group':12} {'tests':>6} {'time':>8} {'CPU':>11}"
    files: dict[str, float] = defaultdict(float)
    for result in sorted(results, key=lambda result: -result.duration_s):
        report = get_report_path(result.group)
        tests = [*ElementTree.parse(report).iter("testcase")] if report.exists() else []
        yield (
            f"{result.group.name:12} {len(tests):6} {result.duration_s:6.0f} s "
            f"{result.cpu_s:9.0f} s"
        )
        for test in tests:
            files[f"{test.get('classname')} ({result.group.name})"] += float(test.get("time", 0))
    yield "\nslowest files"
    for name, took_s in sorted(files.items(), key=lambda result: -result[1])[:SLOWEST]:
        yield f"{took_s:6.0f} s  {name}"


if __name__ == "__main__":
    sys.exit(main())
