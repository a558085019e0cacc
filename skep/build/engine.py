"""The engine that builds images: the one of the user's own `docker` or `podman` command.

These commands know the user's contexts, SSH keys and plugins, so Skep calls them, and not the
engine itself.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import os
import shutil
import tempfile
import urllib.parse
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import IO, NamedTuple, TypeVar

from skep.build.reporting import Reporter
from skep.errors import ErrorKind, OperationError
from skep.explain.text import printable
from skep.rpc.registry import USER

T = TypeVar("T")

DOCKER, PODMAN = "docker", "podman"
# The name of the platform by which Skep's managers answer Docker's tools.
_SKEP = "Skep"
_ADDRESS = ("DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")
_OLD_COMPOSE = "1."
_PIECE_BYTES = 1 << 20


class CommandError(Exception):
    """A command of the engine has failed; the text is what it said last."""

    def __init__(self, output: str, code: int) -> None:
        lines = [printable(line).strip() for line in output.splitlines() if line.strip()]
        super().__init__(lines[-1] if lines else f"it ended with code {code}")
        self.code = code


class LocalImage(NamedTuple):
    """An image of the engine: its id, its platform, the digests of its uncompressed layers, and its
    uncompressed size."""

    id: str
    os: str
    arch: str
    layers: tuple[str, ...]
    size_bytes: int


@dataclass(frozen=True)
class Engine:
    """An engine that answers.

    `program` is its command, and `compose` that of Docker Compose, if there is one. Programs run
    with `environ`. `arch` is the engine's, such as "amd64". `is_near` is False for an engine on
    another machine, which can't reach this one's loopback address.
    """

    program: str
    compose: tuple[str, ...]
    environ: Mapping[str, str]
    arch: str = ""
    is_near: bool = True

    async def call(self, *words: str) -> str:
        """The output of a command of the engine. Raises CommandError."""
        return await _output((self.program, *words), self.environ)

    async def image(self, name: str) -> LocalImage:
        """One of its images. Raises CommandError."""
        (found,) = json.loads(await self.call("image", "inspect", name))
        return LocalImage(
            found["Id"],
            found.get("Os") or "linux",
            found.get("Architecture") or self.arch,
            tuple(found["RootFS"].get("Layers") or ()),
            int(found.get("Size") or 0),
        )

    async def push(self, image: str, server: str, name: str, password: str) -> None:
        """Push an image as `name` ("shop/web:1") to a registry on this machine. Raises
        CommandError."""
        with tempfile.TemporaryDirectory(prefix="skep-") as folder:
            secret = base64.b64encode(f"{USER}:{password}".encode()).decode()
            environ = _with_login(self.environ, Path(folder), server, secret)
            target = f"{server}/{name}"
            if self.program == PODMAN:
                options = ("--tls-verify=false", "--authfile", f"{folder}/config.json")
                await self.call("push", "-q", *options, image, f"docker://{target}")
                return
            # Docker finds the server in the image's name.
            await self.call("tag", image, target)
            try:
                await _output((self.program, "push", "-q", target), environ)
            finally:
                with contextlib.suppress(CommandError):
                    await asyncio.shield(self.call("rmi", target))

    async def save(self, image: str, read: Callable[[IO[bytes]], T]) -> T:
        """Pass the image's archive to `read`, in a thread; returns its result. Raises
        CommandError, and the errors of `read`."""
        words = ("save", "--format=docker-archive") if self.program == PODMAN else ("save",)
        reading, writing = os.pipe()
        with os.fdopen(reading, "rb") as file:
            try:
                process = await asyncio.create_subprocess_exec(
                    *(self.program, *words, image),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=writing,
                    stderr=asyncio.subprocess.PIPE,
                    env=self.environ,
                )
            finally:
                os.close(writing)
            found = asyncio.create_task(asyncio.to_thread(_read_all, file, read))
            try:
                _, errors = await process.communicate()
            finally:
                # Its end is also that of the thread.
                await _end(process)
                await asyncio.wait((found,))
        if process.returncode:
            found.exception()
            raise CommandError(errors.decode(errors="replace"), process.returncode)
        return found.result()


def _read_all(file: IO[bytes], read: Callable[[IO[bytes]], T]) -> T:
    """Pass a file to `read`, and skip the rest: the program that writes it couldn't end."""
    try:
        return read(file)
    finally:
        while file.read(_PIECE_BYTES):
            pass


def _with_login(
    environ: Mapping[str, str], folder: Path, server: str, secret: str
) -> Mapping[str, str]:
    """The environment in which Docker's command has this login and no others, but the same
    contexts."""
    own = Path(environ.get("DOCKER_CONFIG") or Path.home() / ".docker")
    config: dict[str, object] = {"auths": {server: {"auth": secret}}}
    with contextlib.suppress(OSError, ValueError):
        if current := json.loads((own / "config.json").read_text()).get("currentContext"):
            config["currentContext"] = current
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "contexts").symlink_to(own / "contexts")
    certificates = environ.get("DOCKER_CERT_PATH") or str(own)
    return {**environ, "DOCKER_CONFIG": str(folder), "DOCKER_CERT_PATH": certificates}


async def find(reporter: Reporter) -> Engine:
    """The engine that the user's own command has. Raises OperationError."""
    problems = []
    environ: Mapping[str, str] = dict(os.environ)
    if shutil.which(DOCKER):
        try:
            if (found := await _docker(environ, reporter)) is not None:
                return found
        except CommandError as error:
            problems.append(f"docker: {error}")
    if shutil.which(PODMAN):
        try:
            words = (PODMAN, "info", "--format", "{{.Host.Arch}}")
            arch = (await _output(words, environ)).strip()
            return Engine(PODMAN, (), environ, arch, is_near=not environ.get("CONTAINER_HOST"))
        except CommandError as error:
            problems.append(f"podman: {error}")
    why = "; ".join(problems) or "there is neither a 'docker' nor a 'podman' command"
    raise OperationError(
        f"no engine here builds images: {why}. Start one, or build elsewhere, and run "
        "'skep deploy --no-build' here",
        ErrorKind.UNREACHABLE,
    )


async def _docker(environ: Mapping[str, str], reporter: Reporter) -> Engine | None:
    """The engine of Docker's command; None if that is Podman's. Raises CommandError."""
    # Each of these commands takes a tenth of a second, and a release waits for them.
    is_podman, about, compose, is_near = await asyncio.gather(
        _is_podman(environ), _about(environ), _compose(environ), _is_near(environ)
    )
    if is_podman:
        return None
    if about.get("Platform", {}).get("Name") == _SKEP:
        # It answers for the cluster, and has no builder.
        reporter.info("building with this machine's engine: $DOCKER_HOST is that of a cluster")
        environ = {key: value for key, value in environ.items() if key not in _ADDRESS}
        environ = {**environ, "DOCKER_CONTEXT": "default"}
        about, is_near = await asyncio.gather(_about(environ), _is_near(environ))
    return Engine(DOCKER, compose, environ, str(about.get("Arch", "")), is_near)


async def _about(environ: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """The engine's description of itself."""
    text = await _output((DOCKER, "version", "--format", "{{json .Server}}"), environ)
    return dict(json.loads(text) or {})


async def _is_podman(environ: Mapping[str, str]) -> bool:
    """Whether `docker` is another name for `podman`."""
    with contextlib.suppress(CommandError):
        return PODMAN in (await _output((DOCKER, "--version"), environ)).lower()
    return False


async def _compose(environ: Mapping[str, str]) -> tuple[str, ...]:
    for command in ((DOCKER, "compose"), ("docker-compose",)):
        with contextlib.suppress(CommandError, FileNotFoundError):
            version = await _output((*command, "version", "--short"), environ)
            if not version.lstrip("v").startswith(_OLD_COMPOSE):
                return command
    return ()


async def _is_near(environ: Mapping[str, str]) -> bool:
    host = environ.get("DOCKER_HOST", "")
    if not host:
        words = (DOCKER, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}")
        with contextlib.suppress(CommandError):
            host = (await _output(words, environ)).strip()
    place = urllib.parse.urlsplit(host)
    return place.scheme not in ("ssh", "tcp", "http", "https") or place.hostname in (
        "127.0.0.1",
        "localhost",
        "::1",
    )


async def _output(words: Sequence[str], environ: Mapping[str, str]) -> str:
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environ,
    )
    try:
        output, errors = await process.communicate()
    finally:
        await _end(process)
    if process.returncode:
        raise CommandError(errors.decode(errors="replace"), process.returncode)
    return output.decode(errors="replace")


async def watched(words: Sequence[str], environ: Mapping[str, str], reporter: Reporter) -> int:
    """Run a builder, send its output to the reporter, and return its exit code."""
    output = reporter.builder_output
    process = await asyncio.create_subprocess_exec(
        *words,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE if output is None else output,
        stderr=asyncio.subprocess.STDOUT,
        env=environ,
    )
    try:
        said, _ = await process.communicate()
    finally:
        await _end(process)
    if process.returncode and said:
        reporter.build_failed(said.decode(errors="replace").rstrip())
    return process.returncode or 0


async def _end(process: asyncio.subprocess.Process) -> None:
    """Stop a program that still runs, since nothing waits for it any more."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
