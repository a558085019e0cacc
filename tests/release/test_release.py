"""Tests of the release artifacts: installation on a minimal Debian system following the front page,
an upgrade from the previous release under load, and reproducible builds.
"""

from __future__ import annotations

import asyncio
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from deploy.package import check
from skep import __version__
from tests.pages import text
from tests.pages.player import WITHIN_S, Player, Scene
from tests.pages.shell import Shell
from tests.support.baseline import Upgrade
from tests.support.load import Load, Report
from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, PROGRAM, clean, inside, machines

Release = Callable[..., Path]
RELEASE_DIR = "/root/release"
PER_S = 20.0
UPGRADED_S = 1800.0
HISTORY_S = 300.0
NODES = tuple(ADDRESSES)
PORT = 8080
SERVER = ("python3", "-m", "http.server", "--protocol", "HTTP/1.1", str(PORT))
# Responds to every request with a directory listing.
COMMAND = ("sh", "-c", f"cd /usr/share/doc && exec {' '.join(SERVER)} 2>/dev/null")


def test_release_is_reproducible(release_of: Release) -> None:
    sums = [(release_of(clone) / "SHA256SUMS").read_text() for clone in ("a", "clone")]
    assert sums[0] == sums[1]


@pytest.mark.parametrize("is_upgrade", [False, True], ids=["bare", "upgrade"])
def test_front_page_instructions_create_cluster(
    release_of: Release, is_upgrade: bool, tmp_path: Path
) -> None:
    release = release_of()
    with tarfile.open(release / f"skep-{__version__}.tar.gz") as source:
        page = source.extractfile(f"skep-{__version__}/deploy/site/index.md")
        assert page is not None
        steps = list(text.steps(page.read().decode()))
    with check.mount_overlay(check.bare_root("bookworm")) as root:
        subprocess.run(("cp", "-r", release, f"{root}{RELEASE_DIR}"), check=True)
        (root / "etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
        # The booted machine has no network, so its packages are installed first, in a chroot.
        chroot_shell = Shell(
            ("chroot", str(root), "env", "DEBIAN_FRONTEND=noninteractive"), directory=RELEASE_DIR
        )
        assert chroot_shell.run("apt-get update").code == 0
        machine, shell = None, None
        try:
            if is_upgrade:
                [package] = release.glob("*.deb")
                candidate = check.repackage(package, f"{__version__}~rc1", tmp_path)
                shutil.copy(candidate, root / "root/before.deb")
                assert chroot_shell.run("apt-get install /root/before.deb", WITHIN_S).code == 0
            player = Player(
                Scene(), chroot_shell, lambda command: not command.startswith("apt-get")
            )
            player.play([step for step in steps if isinstance(step, text.Command)])
            assert not player.problems, player.problems
            machine = check.NspawnMachine(root)
            shell = Shell(machine.command_prefix, directory=RELEASE_DIR)
            player = Player(Scene(), shell, lambda step: step.startswith(("apt-get", "file 1")))
            player.play(steps)
            assert not player.problems, "\n".join(player.problems)
            assert __version__ in shell.run("skep version").output
            assert shell.run("skep local down").code == 0
        finally:
            chroot_shell.close()
            # A machine cannot shut down while nsenter has a process in it.
            if shell is not None:
                shell.close()
            if machine is not None:
                machine.stop()


@pytest.fixture
def cluster(upgrade: Upgrade) -> Iterator[None]:
    """Five machines that run the old release: three managers and two workers."""
    with machines(upgrade.old_package):
        assert inside("m1", "skep", "version") == f"skep {upgrade.old_version}\n", (
            "existing test machines run a different release"
        )
        clean(*NODES)
        inside("m1", "skep", "init")
        for name in NODES[1:]:
            role = "manager" if name.startswith("m") else "worker"
            token = inside("m1", "skep", "join-token", role, "--quiet").strip()
            inside(name, "skep", "join", token, ADDRESSES["m1"])
        yield
        clean(*NODES)


# The first run also builds the machines, which takes ten minutes on a busy host.
@pytest.mark.timeout(2 * UPGRADED_S)
@pytest.mark.usefixtures("cluster")
def test_upgrade_loses_no_request(upgrade: Upgrade) -> None:
    version = upgrade.new_version
    with upgrade.new_package.open("rb") as file:
        command = (PROGRAM, "in", "m1", "tee", "/root/next.deb")
        subprocess.run(command, stdin=file, stdout=subprocess.DEVNULL, check=True)
    options = ("--name", "web", "--mode", "global", "--engine", "process", "-p", f"{PORT}:{PORT}")
    inside("m1", "skep", "service", "create", *options, "--", *COMMAND)

    async def run_upgrade() -> tuple[Report, str]:
        addresses = [f"{address}:{PORT}" for address in ADDRESSES.values()]
        async with Load(addresses, per_s=PER_S, limit_s=UPGRADED_S) as load:
            words = ("skep", "upgrade", "/root/next.deb", "--all")
            output = await asyncio.to_thread(inside, "m1", *words, within_s=UPGRADED_S)
        return load.report, output

    report, output = asyncio.run(run_upgrade())
    print(report)
    assert not report.failures, str(report)
    upgraded = re.findall(rf"^(\w+): {re.escape(version)}", output, re.MULTILINE)
    # Workers are upgraded first, then managers, and the leader (m1) last.
    assert (sorted(upgraded[:2]), sorted(upgraded[2:4]), upgraded[4:]) == (
        ["w1", "w2"],
        ["m2", "m3"],
        ["m1"],
    ), output
    for name in NODES:
        assert inside(name, "skep", "version") == f"skep {version}\n"
    # The upgraded cluster is fully functional.
    eventually(lambda: "web" in inside("m2", "skep", "service", "stats"), HISTORY_S)
    assert "Recovery key" in inside("m2", "skep", "backup", "policy", "--schedule", "@daily")
    inside("m2", "skep", "backup", "run", within_s=HISTORY_S)
