"""The wheelhouse of a node's image: all that Skep needs at run time, and Skep itself.

    python deploy/image/wheels.py FOLDER [--arch amd64|arm64] [--python 3.11]

Packages and hashes are those of constraints.txt, without what only developers need. What is there
as a wheel is fetched as a wheel of the wanted architecture, whatever this machine is; the few that
come as source only are pure Python and are built here. `requirements.txt` beside the wheels pins
each of them by its own hash, so that the image is installed from these very files.
"""

from __future__ import annotations

import argparse
import hashlib
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
# These have no wheels. The build checks that theirs contain no machine code.
SOURCE_ONLY = {"pysyncobj"}
# Architectures in the names of wheels, and the C libraries that the image's Debian supports.
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
PLATFORMS = (
    "manylinux2014",
    "manylinux_2_17",
    "manylinux_2_24",
    "manylinux_2_28",
    "manylinux_2_34",
)
# The sources of Skep's own wheel.
OWN = ("skep", "manager", "worker", "netproxy", "pyproject.toml", "README.md", "MANIFEST.in")
# If this file exists, it goes into everything that is built.
LICENSE = ROOT / "LICENSE"

_PIN = re.compile(r"([a-z0-9][a-z0-9._-]*)==")
_NEEDED_BY = re.compile(r" +# +(?:via )?([a-z0-9][a-z0-9._-]*)")


def needed_at_run_time(constraints: str, roots: list[str]) -> dict[str, str]:
    """The pinned requirements with hashes, by name, for these packages and all dependencies."""
    pins: dict[str, str] = {}
    needed_by: dict[str, set[str]] = {}
    name = ""
    for line in constraints.splitlines():
        if begins := _PIN.match(line):
            # There may be several, for different versions of Python.
            name = begins[1]
            pins.setdefault(name, "")
            needed_by.setdefault(name, set())
        if who := _NEEDED_BY.fullmatch(line):
            needed_by[name].add(who[1])
        elif not line.lstrip().startswith("#"):
            pins[name] += line + "\n"
    wanted = {re.split(r"[^A-Za-z0-9._-]", root)[0].lower() for root in roots}
    if missing := wanted - pins.keys():
        raise SystemExit(f"constraints.txt lacks {', '.join(sorted(missing))}; run 'make lock'")
    while more := {each for each in pins if needed_by[each] & wanted} - wanted:
        wanted |= more
    return {each: pins[each] for each in sorted(wanted)}


def pip(*words: str, text: str = "") -> None:
    """Run pip, with the package index from its own configuration, for these requirements."""
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as requirements:
        requirements.write(text)
        requirements.flush()
        listed = ("-r", requirements.name) if text else ()
        command = (sys.executable, "-m", "pip", "-qq", "--disable-pip-version-check")
        # Modules in built wheels have the modes that new files get.
        subprocess.run((*command, *words, *listed), check=True, umask=0o022)


def _pins() -> dict[str, str]:
    """The names of Skep's run-time dependencies."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    return needed_at_run_time((ROOT / "constraints.txt").read_text(), project["dependencies"])


def download(folder: Path, arch: str, python: str) -> None:
    """Download the wheels for an architecture and a Python version into the folder."""
    machine = MACHINES[arch]
    target = [f"--platform={platform}_{machine}" for platform in PLATFORMS]
    target += ["--only-binary=:all:", "--implementation=cp", f"--python-version={python}"]
    text = "".join(pin for name, pin in _pins().items() if name not in SOURCE_ONLY)
    pip("download", "--no-deps", "--require-hashes", *target, f"--dest={folder}", text=text)


def add_license(target: Path) -> None:
    """Copy the licence to this file, if Skep has one."""
    if LICENSE.exists():
        shutil.copyfile(LICENSE, target)


def build(folder: Path) -> None:
    """Build pure-Python wheels of packages that are available only as source, and of Skep."""
    built = ("wheel", "--no-deps", "--no-build-isolation", f"--wheel-dir={folder}")
    text = "".join(pin for name, pin in _pins().items() if name in SOURCE_ONLY)
    pip(*built, "--require-hashes", text=text)
    with tempfile.TemporaryDirectory() as copy:
        # Keep build files out of the working tree.
        for name in OWN:
            if (ROOT / name).is_dir():
                leave = shutil.ignore_patterns("__pycache__")
                shutil.copytree(ROOT / name, Path(copy, name), symlinks=True, ignore=leave)
            else:
                shutil.copy2(ROOT / name, copy)
        add_license(Path(copy, LICENSE.name))
        # Data files keep their modes, which depend on the umask of the clone.
        subprocess.run(("chmod", "-R", "u=rwX,go=rX", copy), check=True)
        pip(*built, copy)


def pin(folder: Path) -> str:
    """A requirements.txt for the content of the folder."""
    lines = []
    for wheel in sorted(folder.glob("*.whl")):
        name, version, *_, platform = wheel.stem.split("-")
        if name.lower() in SOURCE_ONLY and platform != "any":
            raise SystemExit(f"{wheel.name} is for {platform} alone; it must be pure Python")
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
        lines.append(f"{name}=={version} --hash=sha256:{digest}\n")
    return "".join(lines)


def main() -> None:
    """Fill an empty folder."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--arch", choices=MACHINES, required=True)
    parser.add_argument("--python", default="3.11", help="the image's own; default: %(default)s")
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    if any(options.folder.glob("*.whl")):
        raise SystemExit(f"{options.folder} has wheels already; name an empty folder")
    download(options.folder, options.arch, options.python)
    build(options.folder)
    (options.folder / "requirements.txt").write_text(pin(options.folder))


if __name__ == "__main__":
    main()
