"""Test installing, upgrading and removing the packages in dist/ on minimal Debian systems.

    python deploy/package/check.py [bookworm] [python3.12] [trixie] [unsupported] [arm64] [sources]

Requires root. Each test machine is a directory tree that systemd-nspawn boots without a network.
The trees are created with debootstrap from the host's apt mirror and cached in ~/.cache/skep. The
arm64 build is run directly under QEMU, so binfmt is not needed.

No Debian release has Python 3.12, as Ubuntu 24.04 does. For that version, and for unsupported
ones, Debian 12 gets conda-forge's Python as its python3 package, which requires micromamba.
"""

from __future__ import annotations

import contextlib
import fcntl
import json
import os
import platform
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT))

from skep.machine.remote import sources  # noqa: E402
from tests.support import conda, process_table  # noqa: E402
from tests.support.suite import UNAVAILABLE, Unavailable, archive  # noqa: E402
from tests.support.traefik import install_traefik  # noqa: E402

CACHE = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "skep"
# The Debian release of each system, and its Python version.
SYSTEMS = {
    "bookworm": ("bookworm", "3.11"),
    "python3.12": ("bookworm", "3.12"),
    "trixie": ("trixie", "3.13"),
}
UNSUPPORTED_PYTHONS = ("3.10", "3.14")
# Packages that every machine has. Python and libnftables are not included.
BARE = "systemd,systemd-sysv,dbus"
TOOLS = {"debootstrap": "debootstrap", "systemd-nspawn": "systemd-container"}
ARM64_TOOLS = {"qemu-aarch64-static": "qemu-user-static"}
UNITS = ("skep-netproxy", "skep-launcher", "skep-agent", "skep-manager")
ADDRESS = "10.99.0.1"
CGROUP_ROOTS = ("/sys/fs/cgroup", "/sys/fs/cgroup/unified", "/sys/fs/cgroup/systemd")
DEADLINE_S, SETTLE_S = 180.0, 15.0
# A unique command line, used to find the task's process.
TASK = ("sleep", f"98765.{os.getpid()}")
# The rows of the process table that need packages or devices that these machines do not have.
ABSENT = ("wireguard-go", "GlusterFS supervisor", "GlusterFS server", "GlusterFS client")
# Loads every extension module for this Python, and the libraries that Skep uses through ctypes.
IMPORTS = """
import ctypes, importlib.machinery, pathlib, platform, sqlite3, ssl

site = pathlib.Path("/opt/skep/lib/site")
files = (str(path.relative_to(site)).partition(".") for path in site.rglob("*.so"))
suffixes = importlib.machinery.EXTENSION_SUFFIXES
names = [name for name, _, suffix in files if f".{suffix}" in suffixes]
assert {"uvloop/loop", "pycurl", "pyrage/pyrage"} <= set(names), names
for name in (*names, "pyroute2"):
    importlib.import_module(name.replace("/", "."))
ctypes.CDLL("libnftables.so.1")
print(platform.machine())
"""
# What a machine needs from the host to download packages.
NETWORK_FILES = ("etc/hosts", "etc/resolv.conf", "etc/pip.conf", "usr/local/share/ca-certificates")


def run(*command: object, check: bool = True) -> str:
    """Run a command and return its output. Raise SystemExit with the output if it fails."""
    result = subprocess.run(
        [str(word) for word in command],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    if check and result.returncode:
        raise SystemExit(f"{' '.join(map(str, command))}: {result.returncode}\n{result.stdout}")
    return result.stdout


def wait_until(what: str, condition: Callable[[], object]) -> None:
    """Poll until `condition` returns a true value."""
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out after {DEADLINE_S:g} s waiting until {what}")
        time.sleep(0.2)


def bare_root(suite: str) -> Path:
    """Return a cached Debian root file system without Python, creating it if needed."""
    root = CACHE / f"bare-{suite}"
    if not root.exists():
        CACHE.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=CACHE) as work:
            new_root = Path(work, "root")
            options = ("--variant=minbase", f"--include={BARE}")
            # The mounts go away with the mount namespace, even if debootstrap fails.
            run("unshare", "--mount", "debootstrap", *options, suite, new_root, archive())
            new_root.rename(root)
    return root


@contextlib.contextmanager
def mount_overlay(root: Path) -> Iterator[Path]:
    """Mount an overlay on top of `root`, and discard the changes on exit."""
    with tempfile.TemporaryDirectory(dir=CACHE) as work:
        upper, overlay_work, merged = (Path(work, name) for name in ("top", "work", "machine"))
        for directory in (upper, overlay_work, merged):
            directory.mkdir()
        options = f"lowerdir={root},upperdir={upper},workdir={overlay_work}"
        run("mount", "-t", "overlay", "-o", options, "skep-package", merged)
        try:
            yield merged
        finally:
            run("umount", merged)


class NspawnMachine:
    """A Debian system booted with systemd-nspawn."""

    def __init__(self, root: Path) -> None:
        self.root = root
        options = (
            "--quiet",
            "--register=no",
            "--keep-unit",
            "--private-network",
            "--capability=all",
            "--drop-capability=CAP_SYS_TIME",
            "--boot",
        )
        # In a shared cgroup, each machine's systemd deletes the empty cgroups of the other
        # machines, and units with the same name then fail to start.
        roots = (path for path in CGROUP_ROOTS if Path(path, "cgroup.procs").exists())
        name = f"skep-package-{secrets.token_hex(4)}"
        self._cgroups = [f"{path}/{name}" for path in roots]
        script = "".join(f"mkdir {path}; echo $$ >{path}/cgroup.procs; " for path in self._cgroups)
        command = ("systemd-nspawn", *options, f"--directory={root}", "--console=pipe")
        self._nspawn = subprocess.Popen(
            ("sh", "-ec", f'{script}exec "$@"', "sh", *command),
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        children = Path(f"/proc/{self._nspawn.pid}/task/{self._nspawn.pid}/children")
        wait_until("the machine starts", lambda: self._is_init(children.read_text().split()))
        self.init = children.read_text().split()[-1]
        wait_until("the machine has booted", lambda: re.search("running|degraded", self._state()))

    @staticmethod
    def _is_init(pids: list[str]) -> bool:
        return bool(pids) and Path(f"/proc/{pids[-1]}/comm").read_text().strip() == "systemd"

    def _state(self) -> str:
        return self("systemctl", "is-system-running", check=False)

    @property
    def command_prefix(self) -> tuple[str, ...]:
        """The command prefix that runs a command inside the machine."""
        variables = ("PATH=/usr/sbin:/usr/bin:/sbin:/bin", "HOME=/root")
        return ("nsenter", "--all", "--target", self.init, "env", "-i", *variables)

    def __call__(self, *command: object, check: bool = True) -> str:
        """Run a command inside the machine and return its output."""
        return run(*self.command_prefix, *command, check=check)

    def add_address(self) -> None:
        """Configure the network with the host's `ip` command, which the minimal system lacks."""
        network = ("nsenter", "--net", "--target", self.init, "ip")
        run(*network, "link", "add", "eth0", "up", "type", "bridge")
        run(*network, "address", "add", f"{ADDRESS}/24", "dev", "eth0")

    def pids(self) -> dict[str, str]:
        """Return the main PID of each Skep unit, or "0" if it is stopped."""
        return {u: self("systemctl", "show", "-P", "MainPID", u).strip() for u in UNITS}

    def stop(self) -> None:
        """Shut the machine down."""
        self._nspawn.terminate()
        self._nspawn.wait()
        run("find", *self._cgroups, "-depth", "-type", "d", "-delete", check=False)


def repackage(package: Path, release: str, work: Path) -> Path:
    """Create a copy of the package with a different version."""
    tree = work / release
    run("dpkg-deb", "--raw-extract", package, tree)
    site = tree / "opt/skep/lib/site"
    for path in (tree / "DEBIAN/control", next(site.glob("skep-*.dist-info")) / "METADATA"):
        path.write_text(re.sub(r"(?m)^Version: .*$", f"Version: {release}", path.read_text()))
    (site / "skep/__init__.py").write_text(f'__version__ = "{release}"\n')
    new_package = work / f"skep_{release}.deb"
    packing = ("--root-owner-group", "--no-uniform-compression", "-Zgzip", "-z1")
    run("dpkg-deb", *packing, "--build", tree, new_package)
    shutil.rmtree(tree)
    return new_package


def install_python(root: Path, version: str, package_version: str = "") -> None:
    """Install conda-forge's Python as a system's python3 package.

    Args:
        root: The system's root directory.
        version: The version of the interpreter, such as "3.12".
        package_version: The version that the package claims to be, if it differs.
    """
    run("cp", "--archive", conda.install("python", version), root / "opt/python")
    (root / f"usr/lib/python{version}").symlink_to(f"/opt/python/lib/python{version}")
    (root / "usr/bin/python3").symlink_to(f"/opt/python/bin/python{version}")
    control = root / "root/python3/DEBIAN/control"
    control.parent.mkdir(mode=0o755, parents=True)
    control.write_text(
        f"Package: python3\nVersion: {package_version or version}.3\nArchitecture: all\n"
        "Maintainer: The Skep developers\nDescription: Python from conda-forge\n"
    )
    run("chroot", root, "dpkg-deb", "--build", "/root/python3")
    run("chroot", root, "dpkg", "--install", "/root/python3.deb")
    run("chroot", root, "apt-mark", "hold", "python3")


def check_unsupported(package: Path) -> None:
    """Check that installing on an unsupported Python fails clearly, and installs no files."""
    apt = ("apt-get", "-y", "--no-install-recommends", "install", "/root/skep.deb")
    for version in UNSUPPORTED_PYTHONS:
        message = f"/usr/bin/python3 is Python {version}, but this package requires Python 3.11"
        for package_version, command, expected in (
            (version, apt, "Depends: python3 ("),
            (version, ("dpkg", "--install", "/root/skep.deb"), message),
            # The administrator has pointed /usr/bin/python3 at another version.
            ("3.12", apt, message),
        ):
            with mount_overlay(bare_root("bookworm")) as root:
                shutil.copy2(package, root / "root/skep.deb")
                install_python(root, version, package_version)
                output = run("chroot", root, "sh", "-c", '! "$@"', "sh", *command)
                assert expected in output, output
                assert not (root / "opt/skep").exists()
        print(f"Python {version}: rejected", flush=True)


def check_system(name: str, package: Path) -> None:
    """Test the package's full lifecycle on one of `SYSTEMS`."""
    suite, python = SYSTEMS[name]
    with mount_overlay(bare_root(suite)) as root, tempfile.TemporaryDirectory(dir=CACHE) as work:
        if name != suite:
            install_python(root, python)
        shutil.copy2(package, root / "root/skep.deb")
        chroot = ("chroot", root, "env", "DEBIAN_FRONTEND=noninteractive")
        run(*chroot, "apt-get", "-qq", "update")
        run(*chroot, "apt-get", "-y", "--no-install-recommends", "install", "/root/skep.deb")
        skep_python = (*chroot, "/opt/skep/bin/python3")
        assert run(*skep_python, "--version").startswith(f"Python {python}.")
        run(*skep_python, "-P", "-c", IMPORTS)
        releases = ("900.1", "900.2")
        for release in releases:
            shutil.copy2(repackage(package, release, Path(work)), root / "root")
        machine = NspawnMachine(root)
        try:
            check_machine(machine, releases)
        except BaseException:
            print(machine("journalctl", "--unit=skep-*", "--lines=60", check=False))
            raise
        finally:
            machine.stop()
    print(f"{suite} with Python {python}: installed, upgraded and removed", flush=True)


def task_pid() -> str:
    """Return the host PID of the machine's task, or "" if it is not running."""
    return run("pgrep", "-fx", " ".join(TASK), check=False)


def check_processes(machine: NspawnMachine) -> None:
    """Start every kind of resident process, and compare them with their documented privileges."""
    shutil.copy2(install_traefik(), machine.root / "usr/local/bin/traefik")
    server = process_table.SERVER_COMMAND
    (machine.root / server[1][1:]).write_text(process_table.SERVER)
    (machine.root / "root/site.yml").write_text(json.dumps(process_table.STACK))
    machine("skep", "ingress", "enable")
    machine("skep", "stack", "deploy", "-c", "/root/site.yml")
    request = (
        f"import http.client as h; c = h.HTTPConnection('{ADDRESS}');"
        f"c.request('GET', '/', headers={{'Host': '{process_table.HOST}'}});"
        "print(c.getresponse().status)"
    )
    wait_until(
        "the router serves the site",
        lambda: machine("python3", "-c", request, check=False) == "204\n",
    )
    tasks, deadline = {" ".join(TASK), " ".join(server)}, time.monotonic() + SETTLE_S
    # Short-lived processes may be running at any one moment.
    while differences := process_table.find_differences(int(machine.init), tasks, ABSENT):
        assert time.monotonic() < deadline, "\n".join(differences)
        time.sleep(0.2)
    machine("skep", "stack", "rm", "site")
    machine("skep", "ingress", "disable")


def check_machine(machine: NspawnMachine, releases: tuple[str, str]) -> None:
    """Run a task, check the processes, upgrade twice, and remove the package."""
    machine.add_address()
    machine("skep", "init", "--name", "n1", "--advertise-addr", ADDRESS)
    command = ("--engine", "process", "--", *TASK)
    machine("skep", "service", "create", "--name", "web", *command)
    wait_until("the task is running", task_pid)
    check_processes(machine)
    task, before = task_pid(), machine.pids()
    first, second = releases

    output = machine("dpkg", "--install", f"/root/skep_{first}.deb")
    assert "skep: " not in output, output
    after = machine.pids()
    # The launcher exits when it is idle.
    running = [unit for unit in UNITS if unit != "skep-launcher" or after[unit] != "0"]
    assert all(after[unit] not in ("0", before[unit]) for unit in running), (before, after)
    assert machine("skep", "version") == f"skep {first}\n"

    wait_until(
        "a leader is elected", lambda: "ready" in machine("skep", "node", "ls", check=False).lower()
    )
    output = machine("skep", "upgrade", f"/root/skep_{second}.deb", "--all")
    assert f"n1: {second}" in output, output
    assert machine("skep", "version") == f"skep {second}\n"
    assert "already" in machine("skep", "upgrade", f"/root/skep_{second}.deb", "--all")
    assert task_pid() == task, "the task did not survive the upgrade"

    wait_until("the idle launcher has exited", lambda: machine.pids()["skep-launcher"] == "0")
    assert task_pid() == task, "the task did not survive the launcher"
    assert machine("skep", "exec", "web.1", "--", "echo", "started").strip() == "started"

    # Disabled units stay disabled.
    machine("systemctl", "stop", "skep-agent")
    machine("dpkg", "--install", f"/root/skep_{first}.deb")
    assert machine.pids()["skep-agent"] == "0"

    output = machine("apt-get", "-y", "remove", "skep")
    assert "/var/lib/skep-manager" in output, output
    assert not task_pid(), "the task is still running"
    # After a reinstall, the machine resumes as the same node from its retained state.
    machine("dpkg", "--install", f"/root/skep_{first}.deb")
    wait_until("the task is running again", task_pid)
    machine("apt-get", "-y", "remove", "skep")
    assert not task_pid(), "the task is still running"
    machine(
        "/bin/sh", "-c", "mkdir -p /etc/docker; echo '{\"debug\": true}' >/etc/docker/daemon.json"
    )
    machine("dpkg", "--install", f"/root/skep_{first}.deb")
    machine("skep", "node", "setup")
    assert "skep" in machine("cat", "/etc/docker/daemon.json")
    machine("apt-get", "-y", "purge", "skep")
    assert json.loads(machine("cat", "/etc/docker/daemon.json")) == {"debug": True}
    leftovers = machine("find", "/", "-xdev", "-name", "*skep*", "-not", "-path", "/root/*")
    assert not leftovers, leftovers
    assert "skep" not in (machine.root / "etc/passwd").read_text()


def check_arm64(archive_file: Path) -> None:
    """Check that the arm64 Python, libraries and extension modules load."""
    with tempfile.TemporaryDirectory(dir=CACHE) as work:
        (root := Path(work)).joinpath("opt").mkdir()
        run("tar", "-C", root / "opt", "-xzf", archive_file)
        qemu = shutil.which("qemu-aarch64-static")
        assert qemu is not None
        shutil.copy2(qemu, root / "qemu")
        runtime = "/opt/skep/runtime"
        python = ("--argv0", "/opt/skep/bin/python3", "--library-path", f"{runtime}/lib")
        start = (
            "chroot",
            root,
            "/qemu",
            f"{runtime}/lib/ld.so",
            *python,
            f"{runtime}/bin/python3",
            "-P",
        )
        assert run(*start, "-c", IMPORTS).split()[-1] == "aarch64"
        output = run(*start, "/opt/skep/bin/skep", "version")
    print(f"arm64: {output.strip()}", flush=True)


def run_build(root: Path, bundle: Path, on_line: Callable[[str], object]) -> list[str]:
    """Run the server's build, and return its output. It is killed if `on_line` returns true."""
    script = 'mount -t proc proc "$0/proc" && mount --rbind /dev "$0/dev" && '
    script += 'mount -t tmpfs -o size=1m tmp "$0/tmp" && exec chroot "$0" env -i sh -c "$1"'
    command = ("unshare", "--mount", "--pid", "--kill-child", "sh", "-c", script)
    lines = []
    with (
        bundle.open("rb") as stdin,
        subprocess.Popen(
            (*command, root, sources.BUILD),
            stdin=stdin,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        ) as process,
    ):
        for line in process.stdout or ():
            lines.append(line.rstrip())
            if on_line(line):
                process.kill()
    assert (process.returncode == 0) == lines[-1].endswith(".deb"), lines
    return lines


def check_sources(package: Path) -> None:
    """Check that a bare server builds the same package from the sources, despite obstacles."""
    with mount_overlay(bare_root("bookworm")) as root:
        (bundle := root / "root/bundle").write_bytes(sources.pack(ROOT).data)
        files = [f"/{name}" for name in NETWORK_FILES if Path("/", name).exists()]
        run("cp", "--recursive", "--dereference", "--parents", "--remove-destination", *files, root)
        run("find", root / "var/lib/apt/lists", "-type", "f", "-delete")

        (config := root / "root/.config/pip/pip.conf").parent.mkdir(parents=True)
        config.write_text("[global]\nproxy = localhost:9\nretries = 0\n")
        with (root / "var/lib/apt/lists/lock").open("w") as lock:
            fcntl.lockf(lock, fcntl.LOCK_EX)
            output = run_build(root, bundle, lambda line: "waiting" in line and lock.close())
            assert lock.closed, output
        assert "cannot download from the Python package index" in output[-1], output
        config.unlink()
        output = run_build(root, bundle, lambda line: "downloading" in line)
        assert "downloading" in output[-1], output

        started_s = time.monotonic()
        output = run_build(root, bundle, lambda _: False)
        duration_s = time.monotonic() - started_s
        assert output[-1].endswith(package.name), output
        assert run_build(root, bundle, lambda _: False) == output[-1:]
        built = root / output[-1][1:]
        leftovers = [*root.glob("var/cache/skep-build/*"), *root.glob("root/.cache/*")]
        assert leftovers == [built.parent], leftovers
        assert not (root / "usr/bin/strip").exists()
        # Other releases have other versions of strip and zstd.
        if platform.freedesktop_os_release().get("VERSION_CODENAME") == "bookworm":
            assert built.read_bytes() == package.read_bytes(), "'make package' has another result"
        run("chroot", root, "apt-get", "-y", "--no-install-recommends", "install", output[-1])
        run("chroot", root, "/opt/skep/bin/python3", "-P", "-c", IMPORTS)
        run("chroot", root, "apt-get", "-y", "purge", "skep")
        assert not built.exists()
    print(f"sources: built in {duration_s:.0f} s", flush=True)


def main() -> None:
    """Parse the command line and run the checks."""
    if os.geteuid() != 0 or platform.machine() != "x86_64":
        sys.exit("check.py: requires root on an amd64 machine; run it with sudo")
    names = sys.argv[1:] or (*SYSTEMS, "unsupported", "arm64", "sources")
    tools = {**TOOLS, **(ARM64_TOOLS if "arm64" in names else {})}
    missing = [package for tool, package in tools.items() if shutil.which(tool) is None]
    if missing:
        run(ROOT / "deploy/apt-install", *missing)
    for name in names:
        if name == "arm64":
            check_arm64(next((ROOT / "dist").glob("skep_*_arm64.tar.gz")))
        elif name == "sources":
            check_sources(next((ROOT / "dist").glob("skep_*_amd64.deb")))
        elif name == "unsupported":
            check_unsupported(next((ROOT / "dist").glob("skep_*_amd64.deb")))
        else:
            check_system(name, next((ROOT / "dist").glob("skep_*_amd64.deb")))


if __name__ == "__main__":
    # Handle SIGTERM like Ctrl-C, so that the machine is stopped.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except Unavailable as error:
        print(f"check.py: {error}", file=sys.stderr)
        sys.exit(UNAVAILABLE)
