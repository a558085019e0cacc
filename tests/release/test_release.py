"""Tests of the release artifacts: installation on a minimal Debian system following the front page,
and reproducible builds.
"""

from __future__ import annotations

import shutil
import subprocess
import tarfile
from collections.abc import Callable
from pathlib import Path

import pytest

from deploy.package import check
from skep import __version__
from tests.pages import text
from tests.pages.player import WITHIN_S, Player, Scene
from tests.pages.shell import Shell

Release = Callable[..., Path]
RELEASE_DIR = "/root/release"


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
