"""`make test`: runs suites from `tests.suites`, and ends with one summary line.

Each group's output is printed when it finishes. The output and a JUnit XML report with the test
durations are saved in `build/tests/`. `tests.record` stores the results of a recording run.

Groups are forked from this process after it has imported their dependencies, and they share one
fork server (`tests/support/forked.py`). Importing separately in each group cost as much as 30 s of
tests.
"""

from __future__ import annotations

import atexit
import contextlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn
from xml.etree import ElementTree

import pytest

from tests import packages
from tests.groups import GROUPS, Group
from tests.record import RECORD, Record, find_selectors
from tests.results import NO_TESTS, Outcome, Result, format_summary, judge
from tests.suites import ALL, DEFAULT, PARTS, PYTEST, SUITES, Part, qualify, select
from tests.support import forked
from tests.support.suite import UNAVAILABLE

REPORTS = Path("build/tests")
# These groups mostly wait for other processes, but those processes need CPU.
MAX_CONCURRENT_GROUPS = 4
SLOWEST = 15
# A sixth of the normal CPU share. With a thirtieth, other processes starved these groups.
LOW_PRIORITY_NICE = 8
# The name of the part that `make test ARGS=...` runs if no suite is selected.
AD_HOC = "pytest"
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
        limited = sum(
            not (group.is_cpu_bound or group.is_mostly_idle) for group, _ in self._running.values()
        )
        ready = cpu_bound + mostly_idle + others[: MAX_CONCURRENT_GROUPS - limited]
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
            # A launcher would not pass the signal on to its pytest.
            send = os.killpg if self._running[pid][0].launcher else os.kill
            send(pid, signal.SIGTERM)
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
    options = ("-rsfE", "-p", "no:cacheprovider", *extra, f"--junitxml={get_report_path(group)}")
    if group.launcher:
        # The fork server is not reachable from another network namespace.
        del os.environ[forked.SHARED]
        os.execv(group.launcher[0], (*group.launcher, *group.paths, *options))
    command = ("pytest", *group.paths, "-m", group.name, *options)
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


def run_groups(
    groups: Sequence[Group], arguments: Sequence[str], on_result: Callable[[GroupResult], None]
) -> None:
    """Run groups concurrently, and print their output, durations and failures."""
    forked.load()
    for group in groups:
        get_report_path(group).unlink(missing_ok=True)
    runner, results = GroupRunner(groups, arguments), []
    with run_fork_server():
        try:
            for result in runner.run_all():
                results.append(result)
                print_output(result)
                on_result(result)
        except BaseException:
            runner.stop()
            raise
    print("\n".join(format_durations(results)))
    for result in results:
        if result.code:
            # Repeated here, because CI systems keep only the end of a long output.
            print(f"\nfailed: {result.group.name}", *list_failures(result.group), sep="\n")


def run_process(command: Sequence[str], part: Part) -> int:
    """Run a command in a part's environment, and return its exit status."""
    with subprocess.Popen(command, env={**os.environ, **part.environment}) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            # Let it remove its clusters. After Ctrl-C, it has already received the signal.
            if not os.isatty(0):
                process.terminate()
            process.wait()
            raise


def run_command(name: str, part: Part, arguments: Sequence[str]) -> Result:
    """Prepare and run the command of a part. Test paths in `arguments` replace its files."""
    started_at = time.monotonic()
    packages.install(part.tools)
    if missing := packages.list_missing(part.tools):
        return Result(Outcome.NOT_RUN, f"requires {' '.join(missing)}")
    make = ("make", "--no-print-directory", *part.targets, "ARGS=")
    if part.targets and run_process(make, part):
        return Result(Outcome.FAILED, f"make {' '.join(part.targets)} failed")
    command, report = [*part.command, *arguments], None
    if part.paths or name == AD_HOC:
        report = REPORTS / f"{name}.xml"
        report.unlink(missing_ok=True)
        command += [f"--junitxml={report}", *(() if list_paths(arguments) else part.list_files())]
    status = run_process(command, part)
    if status == UNAVAILABLE:
        return Result(Outcome.NOT_RUN, "its packages could not be downloaded")
    return judge(status, time.monotonic() - started_at, report)


def list_paths(arguments: Sequence[str]) -> list[str]:
    """Return the test files and directories that the arguments name."""
    return [argument.partition("::")[0] for argument in arguments if argument.startswith("tests/")]


def is_selected_by(name: str, arguments: Sequence[str]) -> bool:
    """Return whether a part has tests under the paths in `arguments`, if there are any."""
    paths = list_paths(arguments)
    if not paths or not PARTS[name].command:
        return True
    return any(
        Path(file).is_relative_to(path) for file in PARTS[name].list_files() for path in paths
    )


class Run:
    """Runs parts and collects their results. With a record, it also resumes and records."""

    def __init__(self, arguments: Sequence[str], record: Record | None) -> None:
        self.results: dict[str, Result] = {}
        self.unrecorded: list[str] = []
        self._arguments = arguments
        self._record = record

    def run_parts(self, names: Sequence[str]) -> None:
        """Run the groups concurrently, and then the commands."""
        runnable = []
        for name in names:
            entry = self._record.find(name) if self._record else None
            if entry and entry.outcome is Outcome.PASSED:
                print(f"== {qualify(name)}: already passed on {entry.date}", flush=True)
                self.results[name] = entry
            elif obstacle := PARTS[name].find_obstacle():
                self._add(name, Result(Outcome.NOT_RUN, obstacle))
            elif self._record and not self._record.is_recordable(name):
                self._discard(name, "it tests the last commit, and there are uncommitted changes")
            elif is_selected_by(name, self._arguments):
                runnable.append(name)
        # Without root or a tool, a part would pass by skipping its tests, and never run again.
        if self._record and runnable and (obstacle := packages.prepare_recording()):
            for name in runnable:
                self._add(name, Result(Outcome.NOT_RUN, obstacle))
            return
        if {*runnable} - {*SUITES[DEFAULT].parts}:
            packages.install(packages.COMMON)
        if groups := [group for group in GROUPS if group.name in runnable]:
            run_groups(groups, self._arguments, self._add_group)
        # One at a time, after the groups: their clusters need the CPUs to send heartbeats on time.
        for name in runnable:
            if PARTS[name].command:
                print(f"\n== {qualify(name)}", flush=True)
                self._add(name, run_command(name, PARTS[name], self._arguments))

    def _add_group(self, result: GroupResult) -> None:
        report = get_report_path(result.group)
        self._add(result.group.name, judge(result.code, result.duration_s, report))

    def _add(self, name: str, result: Result) -> None:
        if self._arguments and result.reason == NO_TESTS:
            return  # A filter such as -k need not match tests in every part.
        self.results[name] = result
        if self._record and (reason := self._record.add(name, result)):
            self._discard(name, reason)

    def _discard(self, name: str, reason: str) -> None:
        print(f"== {qualify(name)}: not recorded, because {reason}", flush=True)
        self.unrecorded.append(qualify(name))


def run_suites(names: Sequence[str], arguments: Sequence[str], record: Record | None) -> int:
    """Run suites and parts or, if there are none, pytest. Print a summary, and return the status.

    Parts that cannot run make the run incomplete. It fails only if that leaves a name with nothing.
    """
    started_at = time.monotonic()
    REPORTS.mkdir(parents=True, exist_ok=True)
    selections = [select(name) for name in names] or [[AD_HOC]]
    run = Run(arguments, record)
    try:
        if names:
            run.run_parts([*dict.fromkeys(part for parts in selections for part in parts)])
        else:
            run.results[AD_HOC] = run_command(AD_HOC, Part(PYTEST), arguments)
        passed = {name for name, result in run.results.items() if result.outcome is Outcome.PASSED}
        if any(result.outcome is Outcome.FAILED for result in run.results.values()):
            verdict, status = "FAILED", 1
        elif not all(passed.intersection(parts) for parts in selections):
            verdict, status = "INCOMPLETE", 1
        elif run.unrecorded or len(passed) < len(run.results):
            verdict, status = "INCOMPLETE", int(bool(run.unrecorded))
        else:
            verdict, status = "OK", 0
    except KeyboardInterrupt:
        verdict, status = "INTERRUPTED", 128 + signal.SIGINT
    results = {qualify(name): result for name, result in run.results.items()}
    summary = format_summary(verdict, results, time.monotonic() - started_at)
    unrecorded = f"; not recorded: {', '.join(run.unrecorded)}" if run.unrecorded else ""
    print(f"\n{summary}{unrecorded}")
    return status


def open_record(arguments: Sequence[str]) -> Record | None:
    """Return the record, or None if the run is not the standard run of its parts."""
    if selectors := find_selectors(arguments, os.environ):
        print(f"== not recording, because of {', '.join(selectors)}", flush=True)
        return None
    print(f"== recording in {RECORD}; if interrupted, repeat the command to resume", flush=True)
    return Record()


def main() -> int:
    """Run `python -m tests.run [--record] [SUITE[/PART]...] [-- ARGUMENT...]`."""
    if forked.ROOM not in sys.argv:
        # Write bytecode, so that the next run does not have to compile again.
        environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": ""}
        command = (sys.executable, "-m", "tests.run", *sys.argv[1:], forked.ROOM)
        os.execve(sys.executable, command, environ)
    words = sys.argv[1:-1]
    separator = words.index("--") if "--" in words else len(words)
    words, arguments = " ".join(words[:separator]).replace(",", " ").split(), words[separator + 1 :]
    names = [word for word in words if word != "--record"] or ([] if arguments else [DEFAULT])
    try:
        for name in names:
            select(name)
    except LookupError as error:
        sys.exit(str(error))
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    record = open_record(arguments) if "--record" in words or ALL in names else None
    return run_suites(names, arguments, record)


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
