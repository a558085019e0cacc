"""Installs a Skep package on this node at the request of a cluster administrator.

dpkg restarts the node's processes, including the agent, so it runs in a separate systemd unit and
writes its output to a file.
"""

from __future__ import annotations

import asyncio
import hashlib
import logging
import shutil
import subprocess
import sys
from pathlib import Path

from skep.domain.compatibility import check_upgrade
from skep.domain.messages.execution import ExecOutput, ReleasePackage, TerminalSize
from skep.errors import Rejected

log = logging.getLogger(__name__)

# Installation directory of the package; see deploy/package.
PREFIX = "/opt/skep"
SYSTEMD = Path("/run/systemd/system")
UNIT = "skep-upgrade"
# Ten times the current package size.
SIZE_LIMIT_BYTES = 400 * 1024 * 1024
# Maximum amount of output to report for a failed installation.
ERROR_BYTES = 2000


async def start_installation(directory: Path, package: ReleasePackage) -> Installation:
    """Prepare to receive a package.

    Raises:
        Rejected: Skep is not installed as a Debian package, or the package is too old or does
            not fit.
    """
    check_upgrade(package.release)
    search = ("dpkg-query", "--search", f"{PREFIX}/bin/skep")
    if not _has_dpkg() or (await run_command(*search))[0] != 0:
        raise Rejected(
            "Skep is not installed as a Debian package under systemd on this node; upgrade it "
            "manually"
        )
    _prepare_directory(directory, package)
    return Installation(directory, package)


def _has_dpkg() -> bool:
    return sys.prefix == PREFIX and SYSTEMD.is_dir() and shutil.which("dpkg-query") is not None


def _prepare_directory(directory: Path, package: ReleasePackage) -> None:
    """Create an empty directory for the package. Raises Rejected if the package does not fit."""
    if not 0 < package.size_bytes <= SIZE_LIMIT_BYTES:
        raise Rejected(f"size_bytes: must be between 1 and {SIZE_LIMIT_BYTES}")
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(mode=0o700, parents=True)
    if shutil.disk_usage(directory).free < 2 * package.size_bytes:
        raise Rejected(f"not enough free space in {directory} for the package")


class Installation:
    """A package installation, which can be canceled until the upload is complete.

    Implements `skep.worker.engine.protocol.Execution`.
    """

    def __init__(self, directory: Path, package: ReleasePackage) -> None:
        self._package = package
        self._log = directory / "log"
        self._path = directory / "skep.deb"
        self._file = self._path.open("wb")
        self._digest = hashlib.sha256()
        self._received = 0
        self._is_ready = False
        self._upload_done = asyncio.Event()

    async def send(self, data: bytes) -> None:
        """Receive a chunk of the package."""
        self._received += len(data)
        if self._received > self._package.size_bytes:
            self._upload_done.set()
        elif not self._file.closed:
            self._digest.update(data)
            self._file.write(data)

    async def end_input(self) -> None:
        """Mark the upload as complete."""
        self._file.close()
        self._upload_done.set()

    async def resize(self, size: TerminalSize) -> None:
        """Do nothing, because there is no terminal."""

    async def receive(self) -> ExecOutput:
        """Return the next output chunk.

        The first call returns an empty chunk, which requests the package. The second returns the
        installation result, unless dpkg restarts this process first.
        """
        if not self._is_ready:
            self._is_ready = True
            return ExecOutput()
        await self._upload_done.wait()
        try:
            await self._install()
        except Rejected as error:
            return ExecOutput(problem=str(error))
        return ExecOutput(exit_code=0)

    async def close(self) -> None:
        """Stop receiving the package."""
        self._file.close()

    async def _install(self) -> None:
        package = self._package
        if (self._received, self._digest.hexdigest()) != (package.size_bytes, package.sha256):
            raise Rejected("the package was corrupted in transit; nothing was changed")
        code, output = await run_command(
            "dpkg-deb", "--show", "--showformat", "${Package} ${Version}", str(self._path)
        )
        if code or output != f"skep {package.release}":
            raise Rejected(f"invalid package: expected Skep {package.release}, got: {output}")
        log.info("upgrade to=%s sha256=%s", package.release, package.sha256)
        code, output = await run_command(
            *("systemd-run", "--quiet", "--collect", "--wait", f"--unit={UNIT}"),
            f"--property=StandardOutput=truncate:{self._log}",
            *("sh", "-c", 'dpkg --install "$0" && rm "$0"', str(self._path)),
        )
        if code:
            if self._log.exists():
                output = self._log.read_text(errors="replace")
            raise Rejected(f"dpkg failed: {output[-ERROR_BYTES:].strip()}")


async def run_command(*command: str) -> tuple[int, str]:
    """Run a command and return its exit code and output."""
    process = await asyncio.create_subprocess_exec(
        *command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
    )
    output, _ = await process.communicate()
    return process.returncode or 0, output.decode(errors="replace").strip()
