"""`skep node setup`: configures the host's container engine."""

from __future__ import annotations

import shutil
from pathlib import Path

from skep.cli.errors import Exit, Failure
from skep.cli.parser.machine import NodeEngineOptions
from skep.discovery import layout
from skep.discovery.layout import AGENT, Layout, this_machine
from skep.nodesetup import host
from skep.worker.engine.docker.adapters import setup as docker
from skep.worker.engine.docker.adapters.live_restore import enable_live_restore
from skep.worker.engine.docker.core.daemonfile import RUNTIME


def setup(options: NodeEngineOptions) -> None:
    """Configure the selected engine, or the engine that is installed."""
    has_only_podman = shutil.which("podman") and not shutil.which("dockerd")
    if options.engine == "podman" or (options.engine is None and has_only_podman):
        _set_up_podman(options)
    else:
        _set_up_docker(options)


def _set_up_docker(options: NodeEngineOptions) -> None:
    """Install the runtime, register it with dockerd, and enable Docker on this node's agent."""
    directory = Path(options.directory or docker.INSTALL_DIR).absolute()
    daemon_file = Path(options.config or docker.DAEMON_FILE).absolute()
    pid_file = Path(options.pid_file or docker.PID_FILE)
    try:
        written = docker.install(directory)
        for path in written:
            print(f"wrote {path}")
        if not written:
            print(f"the runtime is already installed in {directory}")
        program = directory / docker.PROGRAM
        is_changed = docker.configure(daemon_file, program)
        if is_changed:
            print(f'{daemon_file}: set runtime "{RUNTIME}" to {program}')
        else:
            print(f'{daemon_file}: runtime "{RUNTIME}" is already configured')
        pid = docker.find_dockerd_pid(pid_file)
        print(f"{daemon_file}: {enable_live_restore(daemon_file, directory, pid).message}")
        _reload(pid_file, reload=not options.no_reload)
        _enable_docker(this_machine())
    except PermissionError as error:
        raise _not_root(error) from None


def _enable_docker(machine: Layout) -> None:
    """Enable Docker on this machine's agent, if the node was set up without it."""
    agent = layout.read(machine.config_file(AGENT))
    if agent is None or agent["docker"]:
        return
    address = host.docker_address()
    if not address:
        print("this node cannot run containers yet; start Docker and run this command again")
        return
    with host.locked(machine):
        host.write(machine.config_file(AGENT), {**agent, "docker": address})
    print(f"{machine.config_file(AGENT)}: this node now runs containers using {address}")
    if host.has_systemd(machine):
        host.run("systemctl", "try-restart", AGENT)
        print("restarted the agent; running tasks are not affected")
    else:
        print("restart the agent to apply this change; running tasks are not affected")


def _set_up_podman(options: NodeEngineOptions) -> None:
    """Write the Podman configuration and print how to apply it."""
    if options.directory or options.pid_file or options.no_reload:
        raise Failure("--to, --pid-file and --no-reload require --engine docker", Exit.USAGE)
    file = Path(options.config or docker.PODMAN_FILE).absolute()
    try:
        is_changed = docker.configure_podman(file)
    except PermissionError as error:
        raise _not_root(error) from None
    if is_changed:
        print(f"wrote {file}")
        print("to apply it, run: systemctl try-restart podman.service")
    else:
        print(f"{file} is up to date")


def _not_root(error: PermissionError) -> Failure:
    return Failure(f"{error.filename}: {error.strerror}; run this command as root", Exit.REFUSED)


def _reload(pid_file: Path, *, reload: bool) -> None:
    """Reload dockerd, or print how to do so.

    This is needed even if nothing changed, because an earlier run may have been interrupted.
    """
    pid = docker.find_dockerd_pid(pid_file)
    if pid is None:
        print("dockerd is not running; it will load the runtime when it starts")
    elif reload:
        docker.reload_dockerd(pid)
        print(f"reloading the configuration of dockerd (pid {pid}); containers keep running")
    else:
        print(f"to reload dockerd, run: kill -HUP {pid}")
