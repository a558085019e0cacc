"""`skep exec`: runs a command in a task, optionally attached to the terminal."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
import termios
import tty
from collections.abc import Iterator

from skep import client
from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.service import ExecOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.client.execution import Execution
from skep.domain.base import pairs
from skep.domain.messages.execution import ExecSpec, TerminalSize
from skep.domain.messages.logs import LogStream
from skep.domain.rows.objects import Task
from skep.domain.rows.states import TaskState

INPUT_BYTES = 32768


def execute(options: ExecOptions) -> None:
    """Run the command and propagate its exit code."""
    spec = _spec(options)
    code: int | None = None

    async def script(cluster: Cluster) -> None:
        nonlocal code
        task = await _find_task(cluster, options.task)
        execution = await cluster.tasks.start_exec(task.id, spec)
        try:
            with _raw_terminal() if spec.is_tty else contextlib.nullcontext():
                await _attach(execution, spec)
        finally:
            await execution.close()
        code = execution.exit_code

    session.run(options, script)
    raise SystemExit(code)


def _spec(options: ExecOptions) -> ExecSpec:
    if options.tty and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise Failure("the input device is not a TTY; omit -t", Exit.USAGE)
    env = {}
    for entry in options.env:
        name, separator, value = entry.partition("=")
        if not name:
            raise Failure(f"invalid --env '{entry}': variable name is empty", Exit.USAGE)
        if separator:
            env[name] = value
        elif name in os.environ:
            env[name] = os.environ[name]
    if options.tty and "TERM" in os.environ:
        env.setdefault("TERM", os.environ["TERM"])
    return ExecSpec(
        argv=tuple(options.command),
        is_tty=options.tty,
        has_input=options.interactive,
        user=options.user,
        working_dir=options.workdir,
        env=pairs(env),
        size=_size() if options.tty else None,
    )


async def _find_task(cluster: Cluster, ref: str) -> Task:
    """Return the task named by `ref`, or the first running task of the service with that name."""
    try:
        return await cluster.tasks.get(ref)
    except client.NotFound as error:
        try:
            tasks = await cluster.tasks.list(service=ref)
        except client.NotFound:
            raise error from None
    running = [task for task in tasks if task.status.state is TaskState.RUNNING]
    if not running:
        raise Failure(f"service {ref} has no running task", Exit.REFUSED)
    if len(running) > 1:
        note(f"skep: note: {ref} has {len(running)} tasks; using {running[0].name}")
    return running[0]


async def _attach(execution: Execution, spec: ExecSpec) -> None:
    sending = asyncio.ensure_future(_send(execution)) if spec.has_input else None
    with _forward_resizes(execution) if spec.is_tty else contextlib.nullcontext():
        try:
            while (received := await execution.receive()) is not None:
                out = sys.stdout if received.stream is LogStream.STDOUT else sys.stderr
                out.buffer.write(received.data)
                out.flush()
        finally:
            if sending is not None:
                sending.cancel()
                await asyncio.wait((sending,))


async def _send(execution: Execution) -> None:
    """Forward stdin, which may be a terminal, a pipe or a file."""
    fd = sys.stdin.fileno()
    while True:
        await _wait_readable(fd)
        data = os.read(fd, INPUT_BYTES)
        if not data:
            await execution.end_input()
            return
        await execution.send(data)


async def _wait_readable(fd: int) -> None:
    loop = asyncio.get_running_loop()
    ready = asyncio.Event()
    try:
        loop.add_reader(fd, ready.set)
    except PermissionError:
        return  # Files are always readable.
    try:
        await ready.wait()
    finally:
        loop.remove_reader(fd)


@contextlib.contextmanager
def _raw_terminal() -> Iterator[None]:
    """Put the terminal in raw mode, so that the command receives all keys, including Ctrl-C."""
    fd = sys.stdin.fileno()
    saved_attributes = termios.tcgetattr(fd)
    tty.setraw(fd, termios.TCSADRAIN)
    try:
        yield
    finally:
        termios.tcsetattr(fd, termios.TCSADRAIN, saved_attributes)


@contextlib.contextmanager
def _forward_resizes(execution: Execution) -> Iterator[None]:
    """Forward terminal size changes to the command."""
    loop = asyncio.get_running_loop()
    pending: set[asyncio.Future[None]] = set()

    def on_resize() -> None:
        size = _size()
        work = asyncio.ensure_future(execution.resize(size.rows, size.columns))
        pending.add(work)
        work.add_done_callback(pending.discard)

    loop.add_signal_handler(signal.SIGWINCH, on_resize)
    try:
        yield
    finally:
        loop.remove_signal_handler(signal.SIGWINCH)


def _size() -> TerminalSize:
    size = os.get_terminal_size(sys.stdout.fileno())
    return TerminalSize(rows=size.lines, columns=size.columns)
