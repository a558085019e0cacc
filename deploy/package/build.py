"""Build a .deb for Debian and Ubuntu and a .tar.gz for other systems, per architecture.

    python deploy/package/build.py [--arch amd64|arm64]... [--format deb|all] [--folder dist]

Wheels for different Python versions differ only in their extension modules, and those have the
version in their file names. All sets are therefore unpacked into one directory, and the package
runs on the system's python3 if it is one of `PYTHONS`. Versions and hashes come from
constraints.txt. The build runs no foreign-architecture code, and installing downloads nothing
except the distribution's packages.
The tarball has the same contents, plus Debian 12's Python and the libraries it needs.
"""

from __future__ import annotations

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Iterable
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "deploy/image")]

import wheels  # noqa: E402

from skep import __version__  # noqa: E402
from skep.cli.completion.scripts import SCRIPTS  # noqa: E402
from skep.cli.parser import command_line  # noqa: E402
from skep.domain.compatibility import OLDEST_RELEASE, EarlierRelease  # noqa: E402
from skep.machine import upgrade_check  # noqa: E402
from skep.machine.remote.sources import PYTHONS  # noqa: E402
from tests.support.docs import copy_pages  # noqa: E402
from tests.support.suite import Unavailable, suite_root, versions  # noqa: E402

# Debian packages bundled in the tarball, along with their dependencies.
SUITE, SUITE_PYTHON = "bookworm", "3.11"
SUITE_PACKAGES = ("libnftables1", "libpython3-stdlib", "libstdc++6", "python3")
# Parts of the standard library that Skep does not use.
UNUSED_MODULES = ("ensurepip", "idlelib", "lib2to3", "test", "tkinter", "turtledemo")
# Files in wheels that are only needed for compiling or testing.
UNUSED = {".c", ".h", ".pxd", ".pyx"}

# Licenses and similar documents, which are installed in the parent directory of `lib`.
DOCUMENTS = "data/share/doc/"
# The commands of libraries, such as dulwich's servers, which the package omits.
SCRIPTS_DIRECTORY = "scripts/"

# zstd is small and fast. The control archive uses xz, so that it can be read without zstd.
PACKING = ("--root-owner-group", "--no-uniform-compression", "-Zzstd", "-z9")

CONTROL = """\
Package: skep
Version: {version}
Architecture: {arch}
Maintainer: The Skep developers
Installed-Size: {size_kib}
Section: admin
Priority: optional
Depends: python3 (>= {oldest}), python3 (<< {after}), libnftables1, libseccomp2, passwd
Recommends: restic (>= 0.14), rsync, openssh-client
Suggests: docker.io | podman, lego, wireguard-go
Description: container orchestrator inspired by Docker Swarm
 Skep runs services across machines and keeps them running. This package
 contains the command-line client, the manager, the agent and netproxy.
"""
COMMAND = """\
#!/opt/skep/bin/python3 -P
import sys

if (version := "%d.%d" % sys.version_info[:2]) not in {pythons}:
    sys.exit(f"{unsupported}")

from skep.cli.main import main

sys.exit(main())
"""
# The dependency on python3 is not enough: /usr/bin/python3 may have been pointed at another
# version, and dpkg replaces the files of a working installation before it checks dependencies.
PREINST = """\
#!/bin/sh
# preinst install | upgrade OLD-VERSION
set -e
case $1 in install | upgrade) ;; *) exit 0 ;; esac
{check_release}# If Python is missing, the package's dependencies provide a supported version.
version=$(/usr/bin/python3 -I -c 'import sys; print("%d.%d" % sys.version_info[:2])' 2>/dev/null) ||
    exit 0
case $version in
{pythons}) ;;
*)
    echo "{unsupported}" >&2
    exit 1
    ;;
esac
# Only managers can read the cluster's state. The environment could select another cluster.
[ "$1" = upgrade ] && [ -e /etc/skep/manager.json ] || exit 0
dpkg --compare-versions "$2" lt 0.5~ || exit 0
env -i HOME=/nonexistent /opt/skep/bin/python3 -BP - >&2 2>/dev/null <<'END' || [ $? != {blocked} ]
{upgrade_check}END
"""
# An identity without a format is how the daemons recognize such state, too.
CHECK_RELEASE = """\
if [ "$1" = upgrade ] && dpkg --compare-versions "$2" lt {oldest}~; then
    echo 'skep: {installed}' >&2
    exit 1
fi
for identity in "$DPKG_ROOT"/var/lib/skep-*/identity/identity.json; do
    if grep -qs '"identity"' "$identity" && ! grep -q '"format"' "$identity"; then
        echo 'skep: {state}' >&2
        exit 1
    fi
done
"""


def render_release_check() -> str:
    """Return shell commands that fail if an incompatible release or its state is present."""
    return CHECK_RELEASE.format(
        oldest=OLDEST_RELEASE,
        installed=EarlierRelease("the installed package contains"),
        state=EarlierRelease("the state in /var/lib/skep-* was written by"),
    )


def describe_unsupported_python(version: str) -> str:
    """Return the error message for a system on which python3 has this version."""
    return (
        f"skep: /usr/bin/python3 is Python {version}, but this package requires Python "
        f"{PYTHONS[0]} to {PYTHONS[-1]}; install Skep from the tar archive, which includes Python"
    )


def unpack(directory: Path, site: Path, arch: str) -> None:
    """Unpack the wheels for this architecture and the pure-Python wheels into `site`."""
    for path in sorted(directory.glob("*.whl")):
        if not path.stem.endswith(("-any", wheels.MACHINES[arch])):
            continue
        with zipfile.ZipFile(path) as wheel:
            for name in (member.filename for member in wheel.infolist() if not member.is_dir()):
                _, is_data, data_path = name.partition(".data/")
                if not is_data:
                    if Path(name).suffix not in UNUSED:
                        wheel.extract(name, site)
                elif data_path.startswith(DOCUMENTS):
                    target = site.parents[1] / data_path.removeprefix("data/")
                    target.parent.mkdir(parents=True, exist_ok=True)
                    target.write_bytes(wheel.read(name))
                elif not data_path.startswith(SCRIPTS_DIRECTORY):
                    raise SystemExit(
                        f"{path.name}: unsupported install location for {name}; see PEP 427"
                    )


def find_strip(arch: str) -> str:
    """Return the path of the `strip` command for an architecture, or exit if it is missing."""
    triplet = f"{wheels.MACHINES[arch]}-linux-gnu"
    if (strip := shutil.which(f"{triplet}-strip")) is None:
        package = f"binutils-{triplet.replace('_', '-')}"
        raise SystemExit(f"build.py: building for {arch} requires 'apt-get install {package}'")
    return strip


def strip_modules(site: Path, strip: str) -> None:
    """Remove the debugging symbols of extension modules, which are a third of the package."""
    # strip can corrupt what patchelf has rewritten: bundled libraries and their users.
    modules = [
        path
        for path in site.rglob("*.so")
        if path.parent.suffix != ".libs" and b"$ORIGIN" not in path.read_bytes()
    ]
    subprocess.run((strip, "--strip-unneeded", *modules), check=True)


def write(path: Path, text: str, mode: int = 0o644) -> None:
    """Write a file, creating its parent directories."""
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(mode)


def render_man_page() -> str:
    """Generate the skep(1) man page from `skep --help`."""
    commands = command_line.build()._subparsers
    assert commands is not None
    rows = "".join(
        f".TP\n.B {choice.dest}\n{choice.help}\n"
        for action in commands._group_actions
        for choice in action._get_subactions()
    )
    return (
        f'.TH SKEP 1 "" "skep {__version__}" "User Commands"\n'
        ".SH NAME\nskep \\- run services across machines, and keep them running\n"
        ".SH SYNOPSIS\n.B skep\n.I COMMAND\n[\\fIARGUMENT\\fR...]\n"
        f".SH COMMANDS\n{rows}"
        ".PP\n.B skep\n.I COMMAND\n.B \\-\\-help\nshows the usage of a command.\n"
        ".SH FILES\n.TP\n.I /etc/skep\nconfiguration of the manager, agent and netproxy\n"
        ".TP\n.I /var/lib/skep-manager, /var/lib/skep-agent, /var/lib/skep-netproxy\n"
        "state directories\n"
        ".TP\n.I /usr/share/skep\nPrometheus alerting rules and the Grafana dashboard\n"
        ".TP\n.I /usr/share/doc/skep\ndocumentation\n"
    )


def fill(tree: Path, directory: Path, arch: str) -> None:
    """Populate `tree` with the package's files at their installed paths."""
    skep, share = tree / "opt/skep", tree / "usr/share"
    unpack(directory, skep / "lib/site", arch)
    for python in PYTHONS:
        (skep / f"lib/python{python}").mkdir()
        (skep / f"lib/python{python}/site-packages").symlink_to("../site")
    write(skep / "pyvenv.cfg", "home = /usr/bin\ninclude-system-site-packages = false\n")
    command = COMMAND.format(pythons=PYTHONS, unsupported=describe_unsupported_python("{version}"))
    write(skep / "bin/skep", command, 0o755)
    (skep / "bin/python3").symlink_to("/usr/bin/python3")
    (tree / "usr/bin").mkdir(parents=True)
    (tree / "usr/bin/skep").symlink_to("/opt/skep/bin/skep")
    shutil.copytree(ROOT / "deploy/systemd", tree / "usr/lib/systemd/system")
    copy_pages(share / "doc/skep")
    for tool in ("prometheus", "grafana"):
        shutil.copytree(ROOT / "deploy" / tool, share / "skep" / tool)
    changelog = (ROOT / "CHANGELOG.md").read_text()
    write(share / "doc/skep/CHANGELOG.md", changelog.replace("](docs/", "]("))
    wheels.add_license(share / "doc/skep/copyright")
    write(share / "bash-completion/completions/skep", SCRIPTS["bash"])
    write(share / "zsh/vendor-completions/_skep", SCRIPTS["zsh"])
    write(share / "fish/vendor_completions.d/skep.fish", SCRIPTS["fish"])
    write(page := share / "man/man1/skep.1", render_man_page())
    # The output of Python's gzip module depends on its version.
    subprocess.run(("gzip", "--best", "--no-name", page), check=True)
    (tree / "etc/skep").mkdir(parents=True)


def make_deb(tree: Path, arch: str, target: Path) -> None:
    """Build a .deb from the tree and the maintainer scripts."""
    shutil.copytree(ROOT / "deploy/package/debian", tree / "DEBIAN")
    unsupported = describe_unsupported_python("$version")
    preinst = PREINST.format(
        pythons=" | ".join(PYTHONS),
        unsupported=unsupported,
        check_release=render_release_check(),
        upgrade_check=Path(upgrade_check.__file__).read_text(),
        blocked=upgrade_check.BLOCKED,
    )
    write(tree / "DEBIAN/preinst", preinst, 0o755)
    # Skip directories, because their sizes differ between file systems.
    size = sum(path.lstat().st_size for path in tree.rglob("*") if not path.is_dir())
    major, minor = PYTHONS[-1].split(".")
    control = CONTROL.format(
        version=__version__,
        arch=arch,
        size_kib=size // 1024,
        oldest=PYTHONS[0],
        after=f"{major}.{int(minor) + 1}",
    )
    write(tree / "DEBIAN/control", control)
    # Make the modes independent of the umask.
    subprocess.run(("chmod", "-R", "u=rwX,go=rX", tree), check=True)
    # dpkg-deb only clamps later timestamps, and files may have been checked out earlier.
    epoch = int(os.environ["SOURCE_DATE_EPOCH"])
    for path in (tree, *tree.rglob("*")):
        os.utime(path, (epoch, epoch), follow_symlinks=False)
    subprocess.run(("dpkg-deb", *PACKING, "--build", tree, target), check=True)


def make_archive(tree: Path, arch: str, target: Path) -> None:
    """Build a tarball that installs entirely under /opt/skep and bundles Python."""
    skep, package_dir = tree / "opt/skep", ROOT / "deploy/package"
    shutil.copytree(package_dir / "debian", skep / "share", dirs_exist_ok=True)
    (tree / "usr").rename(skep / "share/usr")
    for python in sorted({*PYTHONS} - {SUITE_PYTHON}):
        shutil.rmtree(skep / f"lib/python{python}")
        for path in [*skep.glob(f"lib/site/**/*.cpython-{python.replace('.', '')}-*.so")]:
            path.unlink()
    debian = suite_root(SUITE, SUITE_PACKAGES, arch) / "usr"
    library, runtime = f"lib/python{SUITE_PYTHON}", skep / "runtime"
    unused = shutil.ignore_patterns("__pycache__", *UNUSED_MODULES)
    shutil.copytree(debian / library, runtime / library, ignore=unused)
    for path in (debian / f"lib/{wheels.MACHINES[arch]}-linux-gnu").glob("*.so*"):
        shutil.copy2(path, runtime / "lib")
    next((runtime / "lib").glob("ld-linux-*")).rename(runtime / "lib/ld.so")
    (runtime / "bin").mkdir()
    shutil.copy2(debian / f"bin/python{SUITE_PYTHON}", runtime / "bin/python3")
    # Debian updates its packages, so this list is the only record of what was bundled.
    package_versions = sorted(versions(debian.parent).items())
    version_list = "".join(f"{name} {version}\n" for name, version in package_versions)
    write(runtime / "debian-packages.txt", version_list)
    write(target.with_name(target.name.replace(".tar.gz", ".debian-packages.txt")), version_list)
    write(skep / "pyvenv.cfg", "home = /opt/skep/runtime/bin\n")
    (skep / "bin/python3").unlink()
    shutil.copy2(package_dir / "python3", skep / "bin")
    shutil.copy2(package_dir / "install", skep)
    write(skep / "share/preinst", f"#!/bin/sh\n{render_release_check()}", 0o755)
    epoch = f"--mtime=@{os.environ['SOURCE_DATE_EPOCH']}"
    # Make the modes independent of the umask, as in the .deb.
    mode = "--mode=u=rwX,go=rX"
    order = ("--sort=name", "--owner=0", "--group=0", "--numeric-owner", mode, epoch)
    command = ("tar", "-C", skep.parent, *order, "--gzip", "-cf", target, "skep")
    subprocess.run(command, check=True)


def build(archs: Iterable[str], target: Path, *, with_archive: bool) -> None:
    """Build the .deb, and optionally the tarball, for these architectures."""
    strips = {arch: find_strip(arch) for arch in archs}
    target.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory() as work:
        wheel_dir = Path(work, "wheels")
        wheels.build(wheel_dir)
        for arch, strip in strips.items():
            for python in PYTHONS:
                wheels.download(wheel_dir, arch, python)
            tree = Path(work, arch)
            fill(tree, wheel_dir, arch)
            strip_modules(tree / "opt/skep/lib/site", strip)
            name = f"skep_{__version__}_{arch}"
            make_deb(tree, arch, target / f"{name}.deb")
            if with_archive:
                shutil.rmtree(tree / "DEBIAN")
                make_archive(tree, arch, target / f"{name}.tar.gz")


def main() -> None:
    """Parse the command line and build."""
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument(
        "--arch",
        action="append",
        choices=wheels.MACHINES,
        help="architecture to build for (default: all)",
    )
    parser.add_argument(
        "--format", choices=("deb", "all"), default="all", help="deb omits the tarball"
    )
    parser.add_argument("--folder", dest="directory", type=Path, default=ROOT / "dist")
    args = parser.parse_args()
    if "SOURCE_DATE_EPOCH" not in os.environ:
        command = ("git", "-C", ROOT, "log", "-1", "--format=%ct")
        commit_time = subprocess.run(command, capture_output=True, text=True, check=False)
        os.environ["SOURCE_DATE_EPOCH"] = commit_time.stdout.strip() or "0"
    try:
        build(args.arch or wheels.MACHINES, args.directory, with_archive=args.format == "all")
    except Unavailable as error:
        sys.exit(f"build.py: {error}")


if __name__ == "__main__":
    main()
