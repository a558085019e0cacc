"""Changes of this machine: files, users, systemd units; and its addresses."""

from __future__ import annotations

import contextlib
import fcntl
import os
import pwd
import shutil
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from skep.discovery import layout
from skep.discovery.layout import AGENT, MANAGER, NETPROXY, Addresses, Layout
from skep.domain.address import parse_host
from skep.errors import ErrorKind, OperationError, Rejected
from skep.explain.text import json_file
from skep.identity.adapters.credentials import replace_file

DOCKER_SOCKET = Path("/var/run/docker.sock")
SYSTEMD = Path("/run/systemd/system")
UNITS = (MANAGER, NETPROXY, AGENT)
_SIOCGIFADDR = 0x8915


def require_root(of: Layout, command: str) -> None:
    """Raise OperationError without the permission to change the machine."""
    if of.is_real and os.geteuid() != 0:
        raise OperationError(
            f"'skep {command}' sets this machine up, and needs root: use sudo", ErrorKind.INVALID
        )


@contextlib.contextmanager
def locked(of: Layout) -> Iterator[None]:
    """Prevent other commands, and the agent, from changing this node's setup meanwhile."""
    of.config.mkdir(parents=True, exist_ok=True, mode=0o755)
    with open(of.config / ".lock", "w") as file:
        # A program that can open it, such as a task, could keep it locked.
        os.fchmod(file.fileno(), 0o600)
        fcntl.flock(file, fcntl.LOCK_EX)
        yield


# --------------------------------------------------------------------------------------- files


def write(path: Path, config: dict[str, Any], user: str = "") -> None:
    """Write a configuration file that only its reader can read."""
    replace_file(path, json_file(config))
    if user:
        shutil.chown(path, user, user)


def make_folders(of: Layout) -> None:
    """Create the agent's folders, and the users that programs run as."""
    if of.is_real:
        for user in (layout.MANAGER_USER, layout.TASK_USER):
            ensure_user(user)
    for folder in (of.agent_state, of.netproxy_state, of.agent_identity):
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
    (of.root / "run").mkdir(exist_ok=True)


def make_manager_folders(of: Layout) -> None:
    """Create the folders of the manager, which has its own user."""
    for folder in (of.manager_state, of.manager_identity):
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        if of.is_real:
            shutil.chown(folder, layout.MANAGER_USER, layout.MANAGER_USER)


@contextlib.contextmanager
def manager_files(of: Layout) -> Iterator[Path]:
    """The manager's folder, for writing as root; afterwards its user owns the content."""
    folder = of.manager_state
    if of.is_real:
        shutil.chown(folder, "root", "root")
    try:
        yield folder
    finally:
        if of.is_real:
            for path in (*folder.rglob("*"), folder):
                shutil.chown(path, layout.MANAGER_USER, layout.MANAGER_USER)


def ensure_user(name: str) -> None:
    """Create a system user if it doesn't exist."""
    try:
        pwd.getpwnam(name)
    except KeyError:
        command = ("useradd", "--system", "--user-group", "--no-create-home")
        home = ("--home-dir", "/nonexistent", "--shell", "/usr/sbin/nologin")
        run(*command, *home, name)


# --------------------------------------------------------------------------------------- units


def run(*command: str) -> None:
    """Run a program. Raises OperationError with its error."""
    done = subprocess.run(command, stdin=subprocess.DEVNULL, capture_output=True, text=True)
    if done.returncode:
        words = done.stderr.strip() or done.stdout.strip() or f"exit code {done.returncode}"
        raise OperationError(f"{' '.join(command[:3])}: {words.splitlines()[-1]}")


def has_systemd(of: Layout) -> bool:
    """Whether systemd runs this machine."""
    return of.is_real and SYSTEMD.is_dir()


def start(of: Layout, *units: str) -> bool:
    """Start units, now and at each boot; returns False without systemd."""
    if not has_systemd(of):
        return False
    if missing := [unit for unit in units if not _is_known(unit)]:
        raise OperationError(
            f"systemd has no unit {missing[0]}; install Skep's package: apt install ./skep_*.deb"
        )
    run("systemctl", "enable", "--quiet", "--now", *units)
    return True


def stop(of: Layout, *units: str) -> None:
    """Stop and disable units."""
    if has_systemd(of):
        for unit in units:
            if _is_known(unit):
                run("systemctl", "disable", "--quiet", "--now", unit)


def _is_known(unit: str) -> bool:
    done = subprocess.run(("systemctl", "cat", unit), capture_output=True, check=False)
    return done.returncode == 0


# ---------------------------------------------------------------------------- what there is here


def plane_problem() -> str:
    """Why this machine can't use the kernel's data plane; "" if it can."""
    if os.geteuid() != 0:
        return "it needs root"
    from ctypes.util import find_library

    if find_library("nftables") is None:
        return "libnftables is missing: apt install libnftables1"
    return ""


def docker_address() -> str:
    """The address of this machine's Docker engine; "" without one."""
    return f"unix://{DOCKER_SOCKET}" if DOCKER_SOCKET.is_socket() else ""


# ------------------------------------------------------------------------------------ addresses


def addresses(advertised: str, listening: str, data: str, toward: str) -> Addresses:
    """This node's addresses by the command's options; the default is the one that is used to reach
    `toward`. Raises OperationError."""
    own = _address("--advertise-addr", advertised) if advertised else _own_address(toward)
    return Addresses(
        advertised=own,
        listening=_address("--listen-addr", listening) if listening else own,
        data=_address("--data-path-addr", data) if data else own,
    )


def _address(option: str, text: str) -> str:
    """An IP address, or that of a network interface. Raises OperationError."""
    host, colon, port = text.rpartition(":")
    if colon and port.isdecimal() and host.count(":") == 0:
        raise OperationError(
            f"{option} {text}: takes no port; managers use {layout.PORTS.control} and "
            f"{layout.PORTS.raft}",
            ErrorKind.INVALID,
        )
    with contextlib.suppress(Rejected):
        return parse_host(text)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            request = struct.pack("256s", text.encode()[:15])
            found = fcntl.ioctl(probe.fileno(), _SIOCGIFADDR, request)
        except OSError:
            raise OperationError(
                f"{option} {text}: neither an IP address nor a network interface that has one; "
                "'ip -br addr' lists them",
                ErrorKind.INVALID,
            ) from None
    return socket.inet_ntoa(found[20:24])


def _own_address(toward: str) -> str:
    """The address of the route there; connecting a UDP socket sends nothing."""
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            probe.connect((toward, 9))
            return str(probe.getsockname()[0])
        except OSError as error:
            raise OperationError(
                f"this machine has no route to others ({error.strerror}); name its address: "
                "--advertise-addr IP",
                ErrorKind.INVALID,
            ) from None
