"""This release as strangers get it: installed on a bare Debian by the first page, as an upgrade
from the release before under load, and built twice."""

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
from deploy.release.build import earlier_commits
from skep import __version__
from tests.pages import text
from tests.pages.player import WITHIN_S, Player, Scene
from tests.pages.shell import Shell
from tests.support.load import Load, Report
from tests.support.local_cluster import eventually
from tests.support.testmachines import ADDRESSES, PROGRAM, clean, inside, machines

Release = Callable[..., Path]
BEFORE = next(iter(earlier_commits()))
FOLDER = "/root/release"
PER_S = 20.0
UPGRADED_S = 1800.0
HISTORY_S = 300.0
NODES = tuple(ADDRESSES)
PORT = 8080
SERVER = ("python3", "-m", "http.server", "--protocol", "HTTP/1.1", str(PORT))
# Any request gets a list of the folder.
COMMAND = ("sh", "-c", f"cd /usr/share/doc && exec {' '.join(SERVER)} 2>/dev/null")


def test_another_clone_gives_the_same_files(release_of: Release) -> None:
    sums = [(release_of(__version__, clone) / "SHA256SUMS").read_text() for clone in ("a", "clone")]
    assert sums[0] == sums[1]


@pytest.mark.parametrize("installed", ["", BEFORE], ids=["bare", "upgrade"])
def test_a_debian_gets_a_cluster_by_the_first_page(release_of: Release, installed: str) -> None:
    release = release_of(__version__)
    with tarfile.open(release / f"skep-{__version__}.tar.gz") as source:
        page = source.extractfile(f"skep-{__version__}/deploy/site/index.md")
        assert page is not None
        steps = list(text.steps(page.read().decode()))
    with check.mount_overlay(check.bare_root("bookworm")) as root:
        subprocess.run(("cp", "-r", release, f"{root}{FOLDER}"), check=True)
        (root / "etc/apt/apt.conf.d/yes").write_text('APT::Get::Assume-Yes "true";\n')
        # A bare machine has no network here, so its packages are installed before it boots.
        before = Shell(
            ("chroot", str(root), "env", "DEBIAN_FRONTEND=noninteractive"), folder=FOLDER
        )
        assert before.run("apt-get update").code == 0
        machine = None
        try:
            if installed:
                [package] = release_of(installed).glob("*.deb")
                shutil.copy(package, root / "root/before.deb")
                assert before.run("apt-get install /root/before.deb", WITHIN_S).code == 0
            player = Player(Scene(), before, lambda command: not command.startswith("apt-get"))
            player.play([step for step in steps if isinstance(step, text.Command)])
            assert not player.problems, player.problems
            machine = check.Machine(root)
            shell = Shell(machine.command_prefix, folder=FOLDER)
            player = Player(Scene(), shell, lambda step: step.startswith(("apt-get", "file 1")))
            player.play(steps)
            assert not player.problems, "\n".join(player.problems)
            assert __version__ in shell.run("skep version").output
            assert shell.run("skep down").code == 0
            shell.close()
        finally:
            before.close()
            if machine is not None:
                machine.stop()


@pytest.fixture
def cluster(release_of: Release) -> Iterator[None]:
    """Five machines with the release before: three managers, two workers."""
    [package] = release_of(BEFORE).glob("*.deb")
    with machines(package):
        assert inside("m1", "skep", "version") == f"skep {BEFORE}\n", "other machines are kept"
        clean(*NODES)
        inside("m1", "skep", "init")
        for name in NODES[1:]:
            role = "manager" if name.startswith("m") else "worker"
            token = inside("m1", "skep", "join-token", role, "--quiet").strip()
            inside(name, "skep", "join", token, ADDRESSES["m1"])
        yield
        clean(*NODES)


@pytest.mark.usefixtures("cluster")
def test_an_upgrade_loses_no_request(release_of: Release) -> None:
    version = __version__
    [package] = release_of(version).glob("*.deb")
    with package.open("rb") as file:
        command = (PROGRAM, "in", "m1", "tee", "/root/next.deb")
        subprocess.run(command, stdin=file, stdout=subprocess.DEVNULL, check=True)
    options = ("--name", "web", "--mode", "global", "--engine", "process", "-p", f"{PORT}:{PORT}")
    inside("m1", "skep", "service", "create", *options, "--", *COMMAND)

    async def upgrade() -> tuple[Report, str]:
        addresses = [f"{address}:{PORT}" for address in ADDRESSES.values()]
        async with Load(addresses, per_s=PER_S, limit_s=UPGRADED_S) as load:
            words = ("skep", "upgrade", "/root/next.deb", "--all")
            said = await asyncio.to_thread(inside, "m1", *words, within_s=UPGRADED_S)
        return load.report, said

    report, said = asyncio.run(upgrade())
    print(report)
    assert not report.failures, str(report)
    upgraded = re.findall(rf"^(\w+): {re.escape(version)}", said, re.MULTILINE)
    # Workers first, then managers, and the leader last, which the first machine was.
    assert (sorted(upgraded[:2]), sorted(upgraded[2:4]), upgraded[4:]) == (
        ["w1", "w2"],
        ["m2", "m3"],
        ["m1"],
    ), said
    for name in NODES:
        assert inside(name, "skep", "version") == f"skep {version}\n"
    # What is new works in a cluster that began with the release before.
    eventually(lambda: "web" in inside("m2", "skep", "service", "stats"), HISTORY_S)
