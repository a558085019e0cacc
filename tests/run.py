"""`make test`: provisions and runs suites from `tests.suites`, and ends with one summary line.

JUnit XML reports are saved in `build/tests/`. `tests.record` stores the results of a recording run.
"""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from tests import packages
from tests.record import RECORD, Record, find_overrides
from tests.results import Outcome, Result, format_summary, judge
from tests.suites import ALL, DEFAULT, SUITES, Suite
from tests.support.suite import UNAVAILABLE

REPORTS = Path("build/tests")


def run_process(command: Sequence[str], suite: Suite) -> int:
    """Run a command in a suite's environment, and return its exit status."""
    # Write bytecode, so that each module is compiled once for all processes.
    environ = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", **suite.environment}
    # In a separate session, the command gets each interrupt once. A second would abort its cleanup.
    with subprocess.Popen(command, env=environ, start_new_session=True) as process:
        try:
            return process.wait()
        except KeyboardInterrupt:
            # Only another Ctrl-C stops the wait.
            for number in (signal.SIGTERM, signal.SIGHUP):
                signal.signal(number, signal.SIG_IGN)
            os.killpg(process.pid, signal.SIGINT)
            process.wait()
            raise


def has_paths(arguments: Sequence[str]) -> bool:
    """Return whether pytest's arguments name test files or directories."""
    return any(Path(argument).is_relative_to("tests") for argument in arguments)


def run_suite(name: str, arguments: Sequence[str], *, recording: bool) -> Result:
    """Provision and run a suite. Test paths in `arguments` replace the suite's paths."""
    suite, started_at = SUITES[name], time.monotonic()
    if obstacle := suite.find_obstacle():
        return Result(Outcome.NOT_RUN, obstacle)
    tools = suite.tools
    if suite.needs_root:
        # A recorded suite does not run again, so it must not skip tests for lack of a tool.
        tools += packages.COMMON + (packages.OPTIONAL if recording else ())
    packages.install(tools)
    if missing := packages.list_missing(tools):
        return Result(Outcome.NOT_RUN, f"requires {' '.join(missing)}")
    make = ("make", "--no-print-directory", *suite.targets, "ARGS=")
    if suite.targets and run_process(make, suite):
        return Result(Outcome.FAILED, f"make {' '.join(suite.targets)} failed")
    command, report = [*suite.command], None
    if suite.paths:
        report = REPORTS / f"{name}.xml"
        report.unlink(missing_ok=True)
        command += [f"--junitxml={report}", "-m", suite.markers]
        command += [] if has_paths(arguments) else [f"tests/{path}" for path in suite.paths]
    status = run_process([*command, *arguments], suite)
    if status == UNAVAILABLE:
        return Result(Outcome.NOT_RUN, "its packages could not be downloaded")
    return judge(status, time.monotonic() - started_at, report)


def record_suite(name: str, record: Record) -> Result:
    """Run a suite unless it has already passed, and record its result."""
    if (entry := record.find(name)) and entry.outcome is Outcome.PASSED:
        print(f"already passed on {entry.date}", flush=True)
        return entry
    if not record.is_recordable(name):
        return Result(Outcome.NOT_RUN, "tests the last commit, and there are uncommitted changes")
    result = run_suite(name, (), recording=True)
    reason = record.add(name, result)
    if reason and result.outcome is Outcome.PASSED:
        return Result(Outcome.NOT_RUN, f"must be repeated, because {reason}")
    return result


def run_suites(names: Sequence[str], arguments: Sequence[str], record: Record | None) -> int:
    """Run suites one at a time, print a summary, and return 0 only if all of them passed."""
    started_at = time.monotonic()
    REPORTS.mkdir(parents=True, exist_ok=True)
    results: dict[str, Result] = {}
    try:
        for name in SUITES if ALL in names else names:
            print(f"== {name}: {SUITES[name].description}", flush=True)
            if record:
                results[name] = record_suite(name, record)
            else:
                results[name] = run_suite(name, arguments, recording=False)
        outcomes = {result.outcome for result in results.values()}
        if outcomes == {Outcome.PASSED}:
            verdict, status = "OK", 0
        else:
            verdict, status = "FAILED" if Outcome.FAILED in outcomes else "INCOMPLETE", 1
    except KeyboardInterrupt:
        verdict, status = "INTERRUPTED", 128 + signal.SIGINT
    print(f"\n{format_summary(verdict, results, time.monotonic() - started_at)}")
    return status


def open_record(arguments: Sequence[str]) -> Record | None:
    """Return the record, or None if the run is not the standard run of its suites."""
    if overrides := find_overrides(arguments, os.environ):
        print(f"== not recording, because of {', '.join(overrides)}", flush=True)
        return None
    print(f"== recording in {RECORD}; if interrupted, repeat the command to resume", flush=True)
    return Record()


def main() -> int:
    """Run `python -m tests.run [--record] [SUITE...] [-- ARGUMENT...]`."""
    words = sys.argv[1:]
    separator = words.index("--") if "--" in words else len(words)
    words, arguments = words[:separator], words[separator + 1 :]
    names = [word for word in words if word != "--record"]
    for name in names:
        if name not in (*SUITES, ALL):
            sys.exit(f"unknown suite {name!r}; choose from {', '.join(SUITES)} or {ALL}")
    if not names and has_paths(arguments):
        # The default suite's markers would leave out some of the requested tests.
        os.execv(sys.executable, (sys.executable, "-m", "pytest", *arguments))
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is not signal.SIG_IGN:  # Unless under nohup.
        signal.signal(signal.SIGHUP, signal.default_int_handler)
    record = open_record(arguments) if "--record" in words or ALL in names else None
    return run_suites(names or [DEFAULT], arguments, record)


if __name__ == "__main__":
    sys.exit(main())
