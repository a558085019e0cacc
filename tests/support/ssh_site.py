"""A local cluster behind a real sshd, and a laptop that can reach nothing but that sshd.

The cluster listens on loopback addresses in the servers' network namespace. sshd has one address
for each manager, so that each can be disconnected separately.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from skep import ssh
from tests.support.commands import Commands
from tests.support.local_cluster import LocalCluster, eventually, is_alive, local_cluster
from tests.support.netns import Host, Switch
from tests.topologies.lab.delay import SlowLink

HOSTS = ("192.0.2.1", "192.0.2.2", "192.0.2.3")
_SSHD_CONFIG = """\
HostKey {directory}/host_key
AuthorizedKeysFile {directory}/authorized_keys
PidFile none
StrictModes no
UsePAM yes
PasswordAuthentication no
KbdInteractiveAuthentication no
"""
_SSH_CONFIG = """\
IdentityFile {directory}/key
IdentityAgent none
UserKnownHostsFile {directory}/known_hosts
"""


class Site:
    """The servers and the laptop. `addresses` are the managers' ssh:// addresses."""

    def __init__(self, directory: Path, servers: Host, cluster: LocalCluster) -> None:
        self.directory = directory
        self.servers = servers
        self.cluster = cluster
        self.control_addresses = [
            row["address"] for row in cluster.processes() if row["kind"] == "manager"
        ]
        self.addresses = [
            ssh.format_address(ssh.Destination(host, "root"), control)
            for host, control in zip(HOSTS, self.control_addresses, strict=False)
        ]
        self.credentials = directory / "ada.skep"
        cluster.skep("user", "create", "ada", "--role", "admin", "--file", str(self.credentials))

    def authorize(self, options: str = "") -> None:
        """Accept the laptop's key. By default, it can only connect to the control ports."""
        ports = ",".join(f'permitopen="{address}"' for address in self.control_addresses)
        options = options or f'restrict,port-forwarding,{ports},command="/bin/false"'
        key = (self.directory / "key.pub").read_text()
        (self.directory / "authorized_keys").write_text(f"{options} {key}")

    def count_connections(self) -> int:
        """Return the number of SSH connections that were accepted or denied."""
        log = (self.directory / "sshd.log").read_text()
        return log.count("Accepted publickey") + log.count("[preauth]")


class Laptop(Commands):
    """A client with its own contexts, SSH configuration and sockets."""

    def __init__(self, site: Site, host: Host, directory: Path, *, is_shared: bool) -> None:
        self.directory = directory
        self.host = host
        self.is_shared = is_shared
        self.ssh_config = directory / "ssh_config"
        self.ssh_config.write_text(_SSH_CONFIG.format(directory=directory))
        shutil.copy(site.directory / "key", directory)
        host_key = (site.directory / "host_key.pub").read_text()
        (directory / "known_hosts").write_text(f"192.0.2.* {host_key}")
        (directory / "ssh").write_text(f'#!/bin/sh\nexec /usr/bin/ssh -F {self.ssh_config} "$@"\n')
        (directory / "ssh").chmod(0o755)
        environ = LocalCluster(directory / "home").environ | {
            "PATH": f"{directory}:{os.environ['PATH']}",
            # Without a directory for sockets, the client behaves as it does on Windows.
            "XDG_RUNTIME_DIR": str(directory) if is_shared else os.devnull,
        }
        super().__init__(environ, _enter(host))
        self._namespace = f"net:[{host.path.stat().st_ino}]"

    def import_context(self, site: Site, addresses: Sequence[str], name: str = "site") -> None:
        """Create a context with the site's admin credentials."""
        flags = ("--managers-address", ",".join(addresses))
        self.skep("context", "import", str(site.credentials), name, *flags)

    def start(self, *words: str, **options: Any) -> subprocess.Popen[str]:
        """Start `skep words...` with pipes."""
        command = (*self._prefix, sys.executable, "-m", "skep.cli.main", *words)
        pipes: dict[str, Any] = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        return subprocess.Popen(command, env=self.environ, text=True, **pipes | options)

    def list_ssh_processes(self) -> list[int]:
        """Return the PIDs of this laptop's ssh processes, including their supervisors."""
        pids = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                arguments = (process / "cmdline").read_bytes()
                is_own = os.readlink(process / "ns/net") == self._namespace
                if is_own and (b"ServerAliveInterval" in arguments or b"[mux]" in arguments):
                    pids.append(int(process.name))
        return pids

    def kill_ssh(self) -> None:
        """Kill the ssh processes, which leaves their sockets behind."""
        pids = self.list_ssh_processes()
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        eventually(lambda: not any(map(is_alive, pids)), 10)


def _enter(host: Host) -> tuple[str, ...]:
    # With its full path, nsenter is really run instead of being emulated by the fork server.
    return ("/usr/bin/nsenter", f"--net={host.path}")


@contextlib.contextmanager
def create_network(link: SlowLink | None = None) -> Iterator[tuple[Host, Host]]:
    """Yield the servers' and the laptop's namespaces, optionally with a slow link between them."""
    prefix = f"skt-{secrets.token_hex(4)}"
    with contextlib.ExitStack() as stack:
        near, far = Switch(prefix, "near"), Switch(prefix, "far")
        servers, laptop = Host(prefix, "servers"), Host(prefix, "laptop")
        for namespace in (near, far, servers, laptop):
            stack.callback(namespace.remove)
        servers.connect(far if link else near, *(f"{host}/24" for host in HOSTS))
        laptop.connect(near, "192.0.2.100/24")
        if link:
            stack.enter_context(link.connect(near, far))
        yield servers, laptop


@contextlib.contextmanager
def run_site(directory: Path, servers: Host, managers: int) -> Iterator[Site]:
    """Run a cluster with one worker, and its sshd."""
    for name in ("key", "host_key"):
        subprocess.run(("ssh-keygen", "-qted25519", "-N", "", "-f", directory / name), check=True)
    config = directory / "sshd_config"
    config.write_text(_SSHD_CONFIG.format(directory=directory))
    os.makedirs("/run/sshd", exist_ok=True)
    prefix = _enter(servers)
    flags = ("--managers", str(managers), "--workers", "1")
    command = (*prefix, "/usr/sbin/sshd", "-Df", str(config), "-E", f"{directory}/sshd.log")
    with subprocess.Popen(command) as sshd:
        try:
            with local_cluster(directory / "home", *flags, stack=None, prefix=prefix) as cluster:
                site = Site(directory, servers, cluster)
                site.authorize()
                yield site
        finally:
            # A session survives sshd, and does not notice a laptop that left while disconnected.
            children = Path(f"/proc/{sshd.pid}/task/{sshd.pid}/children").read_text().split()
            for pid in (*map(int, children), sshd.pid):
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGTERM)


@contextlib.contextmanager
def use_laptop(site: Site, host: Host, *, is_shared: bool = True) -> Iterator[Laptop]:
    """Yield a laptop without contexts, and stop its background connections afterward."""
    # The path of a socket must be short.
    with tempfile.TemporaryDirectory() as directory:
        laptop = Laptop(site, host, Path(directory), is_shared=is_shared)
        try:
            yield laptop
        finally:
            laptop.kill_ssh()
