"""`skep exec`: runs a command in a task, optionally attached to the terminal."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence

from skep import client
from skep.cli.cluster import project, session
from skep.cli.cluster.running_tasks import explain_no_task
from skep.cli.errors import Exit, Failure
from skep.cli.parser.service import ExecOptions
from skep.cli.terminal import streams
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.base import Pairs, pairs
from skep.domain.messages.execution import ExecSpec
from skep.domain.rows.objects import Task


def execute(options: ExecOptions) -> None:
    """Run the command and propagate its exit code."""
    if options.no_tty:
        options.interactive, options.tty = True, False
    spec = _spec(options)
    code: int | None = None

    async def script(cluster: Cluster) -> None:
        nonlocal code, spec
        ref = await project.resolve(cluster, options.task)
        if ref != options.task and not (options.interactive or options.tty):
            # For a service of the project, use Compose's defaults.
            options.interactive, options.tty = True, sys.stdin.isatty() and sys.stdout.isatty()
            spec = _spec(options)
        task = await _find_task(cluster, ref)
        execution = await cluster.tasks.start_exec(task.id, spec)
        try:
            await streams.relay(execution, is_tty=spec.is_tty, has_input=spec.has_input)
        finally:
            await execution.close()
        code = execution.exit_code

    session.run(options, script)
    raise SystemExit(code)


def _spec(options: ExecOptions) -> ExecSpec:
    if options.tty and not (sys.stdin.isatty() and sys.stdout.isatty()):
        raise Failure("the input device is not a TTY; omit -t", Exit.USAGE)
    return ExecSpec(
        argv=tuple(options.command),
        is_tty=options.tty,
        has_input=options.interactive,
        user=options.user,
        working_dir=options.workdir,
        env=parse_environment(options.env, is_tty=options.tty),
        size=streams.terminal_size() if options.tty else None,
    )


def parse_environment(entries: Sequence[str], *, is_tty: bool) -> Pairs:
    """Return the variables of --env flags, and TERM for a terminal. Raises Failure."""
    env = {}
    for entry in entries:
        name, separator, value = entry.partition("=")
        if not name:
            raise Failure("invalid --env: variable name is empty", Exit.USAGE)
        if separator:
            env[name] = value
        elif name in os.environ:
            env[name] = os.environ[name]
    if is_tty and "TERM" in os.environ:
        env.setdefault("TERM", os.environ["TERM"])
    return pairs(env)


async def _find_task(cluster: Cluster, ref: str) -> Task:
    """Return the task named by `ref`, or the first running task of the service with that name."""
    try:
        return await cluster.tasks.get(ref)
    except client.NotFound as error:
        try:
            tasks = await cluster.tasks.list(service=ref)
        except client.NotFound:
            raise error from None
    running = [task for task in tasks if task.status.is_up]
    if not running:
        raise await explain_no_task(cluster, ref)
    if len(running) > 1:
        note(f"skep: note: {ref} has {len(running)} tasks; using {running[0].name}")
    return running[0]
