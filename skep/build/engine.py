"""Access to the container engine that builds images, through the `docker` or `podman` CLI.

Skep runs the CLI instead of calling the engine's API, because the CLI knows the user's contexts,
SSH keys and plugins.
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

from skep import portability
from skep.build.reporting import Reporter
from skep.errors import ErrorKind, OperationError
from skep.explain.text import printable
from skep.rpc.registry import USER

T = TypeVar("T")

DOCKER, PODMAN = "docker", "podman"
# The platform name that Skep managers report through the Docker API.
_SKEP_PLATFORM = "Skep"
_CONNECTION_VARIABLES = ("DOCKER_HOST", "DOCKER_CONTEXT", "DOCKER_TLS_VERIFY", "DOCKER_CERT_PATH")
_OLD_COMPOSE = "1."
_CHUNK_BYTES = 1 << 20


class CommandError(Exception):
    """An engine command failed. The message is the last line of its error output."""

    def __init__(self, output: str, code: int) -> None:
        lines = [printable(line).strip() for line in output.splitlines() if line.strip()]
        super().__init__(lines[-1] if lines else f"exited with code {code}")
        self.code = code


class LocalImage(NamedTuple):
    """An image in the local engine."""

    id: str
    os: str
    arch: str
    layers: tuple[str, ...]
    """Digests of the uncompressed layers."""
    size_bytes: int
    """Uncompressed size."""
    is_manifest_id: bool = False
    """Whether `id` is the digest of a manifest, as in the containerd image store."""


@dataclass(frozen=True)
class Engine:
    """A running container engine."""

    program: str
    """Name of the CLI: "docker" or "podman"."""
    compose: tuple[str, ...]
    """The Docker Compose command, or empty if it is not installed."""
    environ: Mapping[str, str]
    """Environment in which the commands run."""
    arch: str = ""
    """Architecture of the engine, such as "amd64"."""
    is_local: bool = True
    """False if it cannot reach this machine's loopback address: it is remote, or in a VM."""

    async def call(self, *args: str) -> str:
        """Run an engine command and return its output. Raise CommandError if it fails."""
        return await _check_output((self.program, *args), self.environ)

    async def inspect_image(self, name: str) -> LocalImage:
        """Inspect a local image. Raise CommandError if it does not exist."""
        (details,) = json.loads(await self.call("image", "inspect", name))
        return LocalImage(
            details["Id"],
            details.get("Os") or "linux",
            details.get("Architecture") or self.arch,
            tuple(details["RootFS"].get("Layers") or ()),
            int(details.get("Size") or 0),
            "Descriptor" in details,
        )

    async def push(self, image: str, server: str, name: str, password: str) -> None:
        """Push an image as `name` (such as "shop/web:1") to a registry on this machine.

        Raises:
            CommandError: The push failed.
        """
        with tempfile.TemporaryDirectory(prefix="skep-") as directory:
            secret = base64.b64encode(f"{USER}:{password}".encode()).decode()
            environ = _environ_with_credentials(self.environ, Path(directory), server, secret)
            target = f"{server}/{name}"
            if self.program == PODMAN:
                options = ("--tls-verify=false", "--authfile", f"{directory}/config.json")
                await self.call("push", "-q", *options, image, f"docker://{target}")
                return
            # Docker takes the registry from the image name.
            await self.call("tag", image, target)
            try:
                await _check_output((self.program, "push", "-q", target), environ)
            finally:
                with contextlib.suppress(CommandError):
                    await asyncio.shield(self.call("rmi", target))

    async def save(self, image: str, read: Callable[[IO[bytes]], T]) -> T:
        """Export an image, pass the archive to `read` in a thread, and return its result.

        Exceptions raised by `read` are propagated.

        Raises:
            CommandError: The export failed.
        """
        args = ("save", "--format=docker-archive") if self.program == PODMAN else ("save",)
        read_fd, write_fd = os.pipe()
        with os.fdopen(read_fd, "rb") as file:
            try:
                process = await asyncio.create_subprocess_exec(
                    *(self.program, *args, image),
                    stdin=asyncio.subprocess.DEVNULL,
                    stdout=write_fd,
                    stderr=asyncio.subprocess.PIPE,
                    env=self.environ,
                )
            finally:
                os.close(write_fd)
            reader = asyncio.create_task(asyncio.to_thread(_read_all, file, read))
            try:
                _, errors = await process.communicate()
            finally:
                # The thread finishes once the process has exited.
                await _terminate(process)
                await asyncio.wait((reader,))
        if process.returncode:
            reader.exception()
            raise CommandError(errors.decode(errors="replace"), process.returncode)
        return reader.result()


def _read_all(file: IO[bytes], read: Callable[[IO[bytes]], T]) -> T:
    """Pass a file to `read`, then discard the rest so that the writing process can exit."""
    try:
        return read(file)
    finally:
        while file.read(_CHUNK_BYTES):
            pass


def _environ_with_credentials(
    environ: Mapping[str, str], directory: Path, server: str, secret: str
) -> Mapping[str, str]:
    """Return an environment that restricts the Docker CLI to the given credentials.

    The user's contexts remain available.
    """
    user_config = Path(environ.get("DOCKER_CONFIG") or Path.home() / ".docker")
    config: dict[str, object] = {"auths": {server: {"auth": secret}}}
    with contextlib.suppress(OSError, ValueError):
        if current := json.loads((user_config / "config.json").read_text()).get("currentContext"):
            config["currentContext"] = current
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "contexts").symlink_to(user_config / "contexts")
    certificates = environ.get("DOCKER_CERT_PATH") or str(user_config)
    return {**environ, "DOCKER_CONFIG": str(directory), "DOCKER_CERT_PATH": certificates}


async def find_engine(reporter: Reporter) -> Engine:
    """Return the engine that the user's `docker` or `podman` command connects to.

    Raises:
        OperationError: No engine is available.
    """
    problems = []
    environ: Mapping[str, str] = dict(os.environ)
    if shutil.which(DOCKER):
        try:
            if (engine := await _find_docker(environ, reporter)) is not None:
                return engine
        except CommandError as error:
            problems.append(f"docker: {error}")
    if shutil.which(PODMAN):
        try:
            args = (PODMAN, "info", "--format", "{{.Host.Arch}}")
            arch = (await _check_output(args, environ)).strip()
            is_local = portability.IS_LINUX and not environ.get("CONTAINER_HOST")
            return Engine(PODMAN, (), environ, arch, is_local)
        except CommandError as error:
            problems.append(f"podman: {error}")
    reason = "; ".join(problems) or "neither 'docker' nor 'podman' is installed"
    raise OperationError(
        f"no container engine is available to build images: {reason}. Start one, or build "
        "elsewhere and run 'skep up --no-build' here",
        ErrorKind.UNREACHABLE,
    )


async def _find_docker(environ: Mapping[str, str], reporter: Reporter) -> Engine | None:
    """Return the Docker CLI's engine, or None if `docker` is an alias for Podman.

    Raises:
        CommandError: The engine does not respond.
    """
    # Run these concurrently: each takes about 0.1 s and delays the deploy.
    is_podman, server, compose, is_local = await asyncio.gather(
        _is_podman(environ), _server_version(environ), _find_compose(environ), _is_local(environ)
    )
    if is_podman:
        return None
    if server.get("Platform", {}).get("Name") == _SKEP_PLATFORM:
        # This is a cluster's Docker API, which cannot build images.
        reporter.info("building with the local engine because $DOCKER_HOST points to a cluster")
        environ = {key: value for key, value in environ.items() if key not in _CONNECTION_VARIABLES}
        environ = {**environ, "DOCKER_CONTEXT": "default"}
        server, is_local = await asyncio.gather(_server_version(environ), _is_local(environ))
    return Engine(DOCKER, compose, environ, str(server.get("Arch", "")), is_local)


async def _server_version(environ: Mapping[str, str]) -> dict[str, dict[str, str]]:
    """Return the server section of `docker version`."""
    text = await _check_output((DOCKER, "version", "--format", "{{json .Server}}"), environ)
    return dict(json.loads(text) or {})


async def _is_podman(environ: Mapping[str, str]) -> bool:
    """Return whether `docker` is an alias for `podman`."""
    with contextlib.suppress(CommandError):
        return PODMAN in (await _check_output((DOCKER, "--version"), environ)).lower()
    return False


async def _find_compose(environ: Mapping[str, str]) -> tuple[str, ...]:
    for command in ((DOCKER, "compose"), ("docker-compose",)):
        with contextlib.suppress(CommandError, FileNotFoundError):
            version = await _check_output((*command, "version", "--short"), environ)
            if not version.lstrip("v").startswith(_OLD_COMPOSE):
                return command
    return ()


async def _is_local(environ: Mapping[str, str]) -> bool:
    if not portability.IS_LINUX:
        return False
    host = environ.get("DOCKER_HOST", "")
    if not host:
        args = (DOCKER, "context", "inspect", "--format", "{{.Endpoints.docker.Host}}")
        with contextlib.suppress(CommandError):
            host = (await _check_output(args, environ)).strip()
    url = urllib.parse.urlsplit(host)
    return url.scheme not in ("ssh", "tcp", "http", "https") or url.hostname in (
        "127.0.0.1",
        "localhost",
        "::1",
    )


async def _check_output(args: Sequence[str], environ: Mapping[str, str]) -> str:
    process = await asyncio.create_subprocess_exec(
        *args,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environ,
    )
    try:
        output, errors = await process.communicate()
    finally:
        await _terminate(process)
    if process.returncode:
        raise CommandError(errors.decode(errors="replace"), process.returncode)
    return output.decode(errors="replace")


async def run_builder(args: Sequence[str], environ: Mapping[str, str], reporter: Reporter) -> int:
    """Run a builder, send its output to the reporter, and return its exit code."""
    output = reporter.builder_output
    process = await asyncio.create_subprocess_exec(
        *args,
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.PIPE if output is None else output,
        stderr=asyncio.subprocess.STDOUT,
        env=environ,
    )
    try:
        captured, _ = await process.communicate()
    finally:
        await _terminate(process)
    if process.returncode and captured:
        reporter.build_failed(captured.decode(errors="replace").rstrip())
    return process.returncode or 0


async def _terminate(process: asyncio.subprocess.Process) -> None:
    """Terminate the process if it is still running, and wait for it to exit."""
    if process.returncode is None:
        with contextlib.suppress(ProcessLookupError):
            process.terminate()
        await process.wait()
