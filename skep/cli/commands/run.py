"""`skep run`: a run of a job, or a one-off task with the settings of a service."""

from __future__ import annotations

import asyncio
import contextlib
import functools
import os
import re
import shlex
import stat
import sys

from skep import client, portability, stackfile
from skep.cli.cluster import session
from skep.cli.cluster.project import FULL_NAME, Scope
from skep.cli.commands import job_run
from skep.cli.commands.execute import parse_environment, uses_terminal
from skep.cli.errors import Exit, Failure
from skep.cli.parser.tasks import NO_PORTS, RunOptions
from skep.cli.terminal import streams
from skep.cli.terminal.output import note, warn
from skep.client import Cluster
from skep.client.adapters.stackfiles import read_file
from skep.client.cluster import prepare_write
from skep.domain.ciphertext import has_ciphertext
from skep.domain.messages.control import ResolveImage
from skep.domain.messages.oneoffs import OneOffSpec, OneOffView
from skep.domain.rows.objects import Service
from skep.domain.signals import NUMBERS
from skep.domain.spec.modes import manual_run_error
from skep.errors import Rejected
from skep.explain.conditions import describe_status
from skep.explain.text import printable

SIGNAL_BASE = 128
_STOP_SIGNALS = ("SIGINT", "SIGTERM", "SIGHUP")


def run(options: RunOptions) -> None:
    """Start a run. Unless it is detached, relay its streams and exit with its exit code."""
    if re.fullmatch(r".*:.*|[0-9-]+/[a-z]+", options.name):
        raise Failure(f"-p selects a project, and cannot publish a port: {NO_PORTS}", Exit.USAGE)
    scope, spec = Scope(options, [options.service], prefers_files=True), _build_spec(options)
    if (project := scope.project) and options.service not in project.services:
        key = options.service.removeprefix(f"{project.name}_")
        options.service = key if key in project.services else options.service
    code = 0

    async def script(cluster: Cluster) -> None:
        nonlocal code
        await prepare_write(cluster)
        if reason := await _explain_deployed(cluster, scope, options):
            service = await _prepare_deployed(cluster, scope, options, reason)
        else:
            from skep.cli.commands.run_project import ProjectRun

            local = ProjectRun(cluster, scope, options)
            if not await local.prepare():
                code = await _follow(cluster, options, spec, await local.start(spec))
                return
            ((service, _, _),) = await scope.resolve(cluster)
        options.service = service.name
        if service.spec.mode.is_job and service.one_off is None and not _has_overrides(options):
            code = await _run_job(cluster, service, detach=options.detach)
        else:
            code = await _follow(cluster, options, spec)

    session.run(options, script)
    raise SystemExit(code)


async def _explain_deployed(cluster: Cluster, scope: Scope, options: RunOptions) -> str:
    """Return why the run uses the deployed definition, or "" if it uses the project's files."""
    project = scope.project
    if options.service.startswith(FULL_NAME):
        return "it was selected by its full name"
    if project is None or project.sources is None:
        return "there is no Compose file here"
    if options.service not in project.services:
        return "the project's files do not have that name"
    if await cluster.git.status(project.name):
        return f"{project.name} follows a Git repository"
    with contextlib.suppress(client.NotFound):
        if (await cluster.stacks.get(project.name)).expires_at_ns is not None:
            return f"{project.name} is a preview"
    return ""


async def _prepare_deployed(
    cluster: Cluster, scope: Scope, options: RunOptions, reason: str
) -> Service:
    """Return the deployed service of a run, once its dependencies are ready. Raises Failure."""
    ((service, _, _),) = await scope.resolve(cluster, accepts_tasks=False)
    using = f"the deployed definition of {service.name}, because {reason}"
    flags = {
        "--volume": options.volume,
        "--label": options.label,
        "--cap-add": options.cap_add,
        "--cap-drop": options.cap_drop,
        "--build": options.rebuild,
        "--pull always": options.resolve_image == ResolveImage.PULL.value,
        "--use-local": options.use_local,
        "--use-node": options.use_node,
        "--remove-orphans": options.remove_orphans,
    }
    for flag in (flag for flag, is_given in flags.items() if is_given):
        raise Failure(f"{flag} cannot be used with {using}", Exit.USAGE)
    if problem := manual_run_error(service.spec):
        raise Failure(problem, Exit.REFUSED)
    if not options.quiet:
        note(f"skep: note: using {using}")
    if service.stack_id is not None and not options.no_deps:
        order = (await cluster.stacks.get(service.stack_id)).spec.dependencies
        await job_run.start_dependencies(cluster, service.stack_id, service.name, order)
    return service


async def _follow(cluster: Cluster, options: RunOptions, spec: OneOffSpec, run_id: str = "") -> int:
    """Attach to a one-off run or print its name, and return the exit code.

    Without `run_id`, this starts a run of the deployed service.
    """
    if not options.detach:
        return await _AttachedRun(cluster, options, spec, run_id).run()
    run_id = run_id or (await cluster.runs.start(options.service, spec)).service.id
    print((await cluster.runs.wait_started(run_id)).name)
    return 0


def _has_overrides(options: RunOptions) -> bool:
    """Return whether the options request something other than a job's own run."""
    changes = (options.command, options.env, options.env_from_file, options.user, options.workdir)
    return any((*changes, options.tty, options.interactive)) or options.entrypoint is not None


async def _run_job(cluster: Cluster, job: Service, *, detach: bool) -> int:
    """Start a run that follows the job's rules and joins its history. Return the exit code."""
    if job.spec.schedule is None and not detach and _is_input_redirected():
        # Compose passes stdin to a service that Skep has made a job.
        note(f"skep: the job {job.name} does not read stdin; use -i for a one-off run that does")
    started = await job_run.start(cluster, job.id)
    if not detach:
        return await job_run.follow(cluster, started)
    print(started.run)
    return 0


def _is_input_redirected() -> bool:
    try:
        mode = os.fstat(0).st_mode
    except OSError:
        return False
    return stat.S_ISFIFO(mode) or stat.S_ISREG(mode)


def _build_spec(options: RunOptions) -> OneOffSpec:
    if options.detach and (options.tty or options.rm):
        reason = "nothing can attach to it later" if options.tty else "it is removed after a day"
        flag = "-t" if options.tty else "--rm"
        raise Failure(f"{flag} cannot be used with a detached run: {reason}", Exit.USAGE)
    is_tty = uses_terminal(tty=options.tty, no_tty=options.no_tty) and not options.detach
    try:
        words = None if options.entrypoint is None else shlex.split(options.entrypoint)
    except ValueError as error:
        raise Failure(f"invalid --entrypoint: {error}", Exit.USAGE) from None
    return OneOffSpec(
        command=tuple(options.command),
        entrypoint=() if words is None else tuple(words or ("",)),
        env=parse_environment([*_read_env_files(options), *options.env], is_tty=is_tty),
        user=options.user,
        working_dir=options.workdir,
        is_tty=is_tty,
        has_input=options.interactive is not False and bool(sys.stdin) and not options.detach,
    )


def _read_env_files(options: RunOptions) -> list[str]:
    """Return the variables of --env-from-file as NAME=VALUE. Raises Failure."""
    variables: dict[str, str] = {}
    for path in options.env_from_file:
        try:
            text = stackfile.decode(read_file(path), file=path)
            if has_ciphertext(text):
                raise Rejected(f"{path}: an encrypted file must be an 'env_file' of the service")
            variables |= stackfile.read_dotenv(
                text, file=path, environ=os.environ, warn=lambda warning: warn(str(warning))
            )
        except Rejected as error:
            raise Failure(str(error), Exit.USAGE) from None
    return [f"{name}={value}" for name, value in variables.items()]


class _AttachedRun:
    """A run in the foreground. The first signal stops it, and the second stops waiting for it."""

    def __init__(
        self, cluster: Cluster, options: RunOptions, spec: OneOffSpec, run_id: str
    ) -> None:
        self._cluster = cluster
        self._options = options
        self._spec = spec
        self._loop = asyncio.get_running_loop()
        self._started_at = self._loop.time()
        self._signals: asyncio.Queue[int] = asyncio.Queue()
        self._run_id = run_id
        self._is_attached = False
        self._last_message = ""

    async def run(self) -> int:
        """Return the exit code for this process."""
        handlers = {
            name: functools.partial(self._signals.put_nowait, NUMBERS[name])
            for name in _STOP_SIGNALS
            # A signal that is ignored, as under nohup, stays ignored.
            if not portability.is_signal_ignored(name)
        }
        with portability.handle_signals(handlers):
            return await self._run_until_signaled()

    async def _run_until_signaled(self) -> int:
        work = asyncio.ensure_future(self._execute())
        try:
            number = await self._wait(work)
            if number is None:
                return work.result()
            if self._is_attached:
                await self._cluster.runs.stop(self._run_id)
                await self._wait(work)
            return SIGNAL_BASE + number
        finally:
            work.cancel()
            await asyncio.wait((work,))
            has_exited = not work.cancelled() and work.exception() is None
            await self._clean_up(has_exited=has_exited)

    async def _wait(self, work: asyncio.Future[int]) -> int | None:
        """Wait for the run, and return None, or the number of a signal that arrives first."""
        received = asyncio.ensure_future(self._signals.get())
        await asyncio.wait((work, received), return_when=asyncio.FIRST_COMPLETED)
        received.cancel()
        return None if work.done() else received.result()

    async def _execute(self) -> int:
        size = streams.terminal_size() if self._spec.is_tty else None
        runs = self._cluster.runs
        attach = runs.attach if self._run_id else runs.start_attached
        ref = self._run_id or self._options.service
        attachment = await attach(ref, self._spec, size=size, progress=self._report)
        self._is_attached = True
        try:
            await streams.relay(
                attachment, is_tty=self._spec.is_tty, has_input=self._spec.has_input
            )
            return await _wait_for_exit(self._cluster, self._run_id, None)
        except BrokenPipeError:
            # The command did not finish, so this must not look like a success.
            raise Failure("stdout was closed, so the run was stopped") from None
        finally:
            await attachment.close()

    def _report(self, view: OneOffView) -> None:
        self._run_id = view.service.id
        message = str(view.task.status.error or describe_status(view.task.status))
        if self._loop.time() - self._started_at > job_run.QUIET_S and message != self._last_message:
            self._last_message = message
            note(f"skep: {view.name}: {printable(message)}")

    async def _clean_up(self, *, has_exited: bool) -> None:
        # If this fails, the node stops the run, and the managers remove it later.
        with contextlib.suppress(client.ClientError):
            if self._run_id and self._options.rm:
                await self._cluster.runs.remove(self._run_id)
            elif self._run_id and not has_exited:
                await self._cluster.runs.stop(self._run_id)


async def _wait_for_exit(cluster: Cluster, ref: str, timeout_s: float | None) -> int:
    """Return a run's exit code, and explain it if the command was killed."""
    code = await cluster.runs.wait(ref, timeout_s=timeout_s)
    if code > SIGNAL_BASE:
        with contextlib.suppress(client.NotFound):
            view = await cluster.runs.get(ref)
            note(f"skep: {view.name}: {printable(view.task.status.error)}")
    return code


async def wait_for_detached(cluster: Cluster, service: Service, timeout_s: float | None) -> None:
    """Wait for a one-off run, or for a job's latest run if `skep run` started it.

    Raises SystemExit with the exit code of a run that failed. Other services are ignored.
    """
    code, latest = 0, service.latest_run
    if service.one_off is not None:
        code = await _wait_for_exit(cluster, service.id, timeout_s)
    elif (
        service.spec.schedule is not None
        and latest is not None
        and (latest.planned_at_ns, latest.revision) == (None, service.task_revision)
    ):
        finished = await cluster.jobs.wait(service.id, latest.number, timeout_s=timeout_s)
        code = job_run.get_exit_code(service.name, finished)
    if code:
        raise SystemExit(code)
