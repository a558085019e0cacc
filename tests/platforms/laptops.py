"""Runs Python as it is on a user's machine: for Windows under Wine, or on a simulated macOS."""

from __future__ import annotations

import contextlib
import hashlib
import io
import json
import os
import shutil
import socketserver
import subprocess
import sys
import threading
import zipfile
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.support import conda
from tests.support.sources import ROOT
from tests.support.suite import Unavailable

HERE = Path(__file__).parent
# The oldest supported version has the fewest POSIX functions on Windows.
PYTHON_VERSION = "3.11"
DEADLINE_S = 180.0
SKEP = ("-m", "skep.cli.main")
# Rust's standard library needs this function, which Wine 8 does not have.
_SHIM = "LIBRARY bcryptprimitives.dll\nEXPORTS\nProcessPrng = advapi32.SystemFunction036\n"
# gRPC for Windows relies on a socket accepting all of a send or nothing. Wine passes on Linux's
# partial writes, unless the buffer is large enough.
_WHOLE_SENDS = """
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>
ssize_t sendmsg(int fd, const struct msghdr *message, int flags) {
    int size = 64 << 20;
    setsockopt(fd, SOL_SOCKET, SO_SNDBUFFORCE, &size, sizeof size);
    return syscall(SYS_sendmsg, fd, message, flags);
}
"""


@dataclass(frozen=True)
class Laptop:
    """A Python interpreter with the client, and a user without any configuration."""

    python: tuple[str, ...]
    environ: Mapping[str, str]
    home: Path
    is_windows: bool = False

    def spell(self, path: Path) -> str:
        """Return an absolute path as the user would type it."""
        return _to_windows(path) if self.is_windows else str(path)

    @contextlib.contextmanager
    def start(
        self, *words: str, cwd: Path | None = None, **streams: Any
    ) -> Iterator[subprocess.Popen[bytes]]:
        """Start `python words...`. It is killed when the context exits, or after a deadline."""
        streams = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE) | streams
        command = (*self.python, *words)
        with subprocess.Popen(command, cwd=cwd or self.home, env=self.environ, **streams) as child:
            timer = threading.Timer(DEADLINE_S, child.kill)
            timer.start()
            try:
                yield child
            finally:
                timer.cancel()
                child.kill()

    def run(
        self, *words: str, cwd: Path | None = None, stdin: bytes = b"", code: int = 0
    ) -> subprocess.CompletedProcess[bytes]:
        """Run `python words...`, which must exit with `code`."""
        with self.start(*words, cwd=cwd) as child:
            output, errors = child.communicate(stdin)
        assert child.returncode == code, (errors + output[-2000:]).decode(errors="replace")
        return subprocess.CompletedProcess(words, code, output, errors)


def simulate_macos(home: Path, environ: Mapping[str, str] | None = None) -> Laptop:
    """Return a simulated macOS; see `macos/sitecustomize.py`."""
    paths = {"PYTHONPATH": f"{HERE / 'macos'}:{ROOT}"}
    return Laptop((sys.executable,), {**_base_environ(home), **paths, **(environ or {})}, home)


@contextlib.contextmanager
def run_windows(home: Path, environ: Mapping[str, str] | None = None) -> Iterator[Laptop]:
    """Boot Wine in `home`. Raises Unavailable if Python for Windows cannot be downloaded."""
    python, programs = _install_python(), home / "bin"
    linux = {**_base_environ(home), **(environ or {})}
    wine = {**linux, "WINEPREFIX": str(home / "wine"), "WINEDEBUG": "-all"}
    # A crash must not wait for a debugger.
    wine["WINEDLLOVERRIDES"] = "mscoree,mshtml,winedbg.exe,winemenubuilder.exe="
    (home / "wine").mkdir()
    _write_bridges(python, programs)
    wine["LD_PRELOAD"] = str(programs / "sends.so")
    compiler = ("cc", "-shared", "-fPIC", "-xc", "-", "-o", wine["LD_PRELOAD"])
    subprocess.run(compiler, input=_WHOLE_SENDS.encode(), check=True)
    quiet: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.DEVNULL)
    with _serve_bridge(linux) as port:
        try:
            # Wine's services outlive the command that starts them, and would keep its pipes open.
            subprocess.run(("wineserver", "--persistent"), env=wine, check=True, **quiet)
            subprocess.run(("wine", "winecfg", "-v", "win10"), env=wine, check=True, **quiet)
            wine["PYTHONPATH"] = f"{_to_windows(ROOT)};{_to_windows(python / 'client')}"
            wine |= {"WINEPATH": _to_windows(programs), "BRIDGE_PORT": str(port)}
            yield Laptop(("wine", str(python / "python.exe")), wine, home, is_windows=True)
        finally:
            subprocess.run(("wineserver", "--kill"), env=wine, check=False)
            subprocess.run(("wineserver", "--wait"), env=wine, check=False)


def _base_environ(home: Path) -> dict[str, str]:
    paths = {
        "HOME": str(home),
        "XDG_RUNTIME_DIR": str(home),
        "PATH": f"{home}:{os.environ['PATH']}",
    }
    return {**paths, "LANG": "C.UTF-8", "TERM": "xterm", "SKEP_DEBUG": "1"}


def _to_windows(path: Path) -> str:
    return "Z:" + str(path).replace("/", "\\")


def _install_python() -> Path:
    """Return the directory of Python for Windows, which has the client's wheels in `client`."""
    pins = b"".join((ROOT / name).read_bytes() for name in ("pyproject.toml", "constraints.txt"))
    prefix = conda.prefix_of("python-win-64", PYTHON_VERSION)
    if not (prefix / "bcryptprimitives.dll").exists():
        if shutil.which("micromamba") is None:
            raise Unavailable("requires micromamba to download Python for Windows")
        create = ("micromamba", "create", "--yes", "--quiet", "--prefix", str(prefix))
        source = ("--platform", "win-64", "--channel", "conda-forge")
        subprocess.run((*create, *source, f"python={PYTHON_VERSION}", "pip"), check=True)
        (prefix / "shim.def").write_text(_SHIM)
        link = ("ld", "-m", "i386pep", "--shared", "--entry=0", "-o", "bcryptprimitives.dll")
        subprocess.run((*link, "shim.def"), cwd=prefix, check=True)
    stamp = prefix / "client" / hashlib.sha256(pins).hexdigest()
    if not stamp.exists():
        shutil.rmtree(stamp.parent, ignore_errors=True)
        install = (sys.executable, "-m", "uv", "pip", "install", "--quiet", "--only-binary=:all:")
        target = ("--python-platform=x86_64-pc-windows-msvc", f"--python-version={PYTHON_VERSION}")
        files = ("--requirement=pyproject.toml", "--constraint=constraints.txt")
        subprocess.run((*install, *target, *files, "--target", stamp.parent), cwd=ROOT, check=True)
        stamp.touch()
    return prefix


def _write_bridges(python: Path, directory: Path) -> None:
    """Create executables as pip does: a launcher, the interpreter's path, and a ZIP archive."""
    launcher, archive = next(python.glob("**/distlib/t64.exe")).read_bytes(), io.BytesIO()
    with zipfile.ZipFile(archive, "w") as files:
        files.write(HERE / "bridge.py", "__main__.py")
    shebang = f'#!"{_to_windows(python / "python.exe")}" -I -S\n'.encode()
    directory.mkdir()
    for name in ("git.exe", "docker.exe", "ssh.exe"):
        (directory / name).write_bytes(launcher + shebang + archive.getvalue())


@contextlib.contextmanager
def _serve_bridge(environ: Mapping[str, str]) -> Iterator[int]:
    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            words = json.loads(self.rfile.readline())
            command = [w[2:].replace("\\", "/") if w.startswith("Z:\\") else w for w in words]
            # Compose for Linux could not read the paths in its file.
            command = ["false"] if command[:2] == ["docker", "compose"] else command
            pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
            with subprocess.Popen(command, env=environ, **pipes) as process:
                threading.Thread(target=self._kill_on_close, args=(process,), daemon=True).start()
                output, errors = process.communicate()
            header = json.dumps([process.returncode, len(output)]).encode()
            with contextlib.suppress(ConnectionError):
                self.wfile.write(header + b"\n" + output + errors)

        def _kill_on_close(self, process: subprocess.Popen[bytes]) -> None:
            with contextlib.suppress(OSError):
                self.connection.recv(1)
            process.kill()

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        try:
            yield server.server_address[1]
        finally:
            server.shutdown()
            thread.join()
