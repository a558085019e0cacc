"""Build the wheelhouse for the node image: Skep and its runtime dependencies.

    python deploy/image/wheels.py DIRECTORY [--arch amd64|arm64] [--python 3.11]

Versions and hashes come from constraints.txt, excluding development dependencies. Wheels are
downloaded for the target architecture, regardless of the host's. The few packages that only have a
source distribution are pure Python and are built locally. A `requirements.txt` next to the wheels
pins each one by hash, so that the image is installed from exactly these files.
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
# Packages that publish no wheels. The build verifies that they contain no native code.
SOURCE_ONLY = {"pysyncobj"}
# Architecture names in wheel tags, and the glibc versions that the image's Debian supports.
MACHINES = {"amd64": "x86_64", "arm64": "aarch64"}
PLATFORMS = (
    "manylinux2014",
    "manylinux_2_17",
    "manylinux_2_24",
    "manylinux_2_28",
    "manylinux_2_34",
)
# Sources of the Skep wheel.
SOURCES = ("skep", "manager", "worker", "netproxy", "pyproject.toml", "README.md", "MANIFEST.in")
# If this file exists, it is included in every artifact.
LICENSE = ROOT / "LICENSE"

_PIN = re.compile(r"([a-z0-9][a-z0-9._-]*)==")
_NEEDED_BY = re.compile(r" +# +(?:via )?([a-z0-9][a-z0-9._-]*)")


def select_pins(constraints: str, roots: list[str]) -> dict[str, str]:
    """Return the hash-pinned requirements of `roots` and their dependencies, by name."""
    pins: dict[str, str] = {}
    needed_by: dict[str, set[str]] = {}
    name = ""
    for line in constraints.splitlines():
        if pin_match := _PIN.match(line):
            # A package can have several pins, for different Python versions.
            name = pin_match[1]
            pins.setdefault(name, "")
            needed_by.setdefault(name, set())
        if dependent := _NEEDED_BY.fullmatch(line):
            needed_by[name].add(dependent[1])
        elif not line.lstrip().startswith("#"):
            pins[name] += line + "\n"
    required = {re.split(r"[^A-Za-z0-9._-]", root)[0].lower() for root in roots}
    if missing := required - pins.keys():
        raise SystemExit(
            f"constraints.txt is missing {', '.join(sorted(missing))}; run 'make lock'"
        )
    while added := {package for package in pins if needed_by[package] & required} - required:
        required |= added
    return {package: pins[package] for package in sorted(required)}


def pip(*args: str, text: str = "") -> None:
    """Run pip with `text` as a requirements file, using pip's configured package index."""
    with tempfile.NamedTemporaryFile("w", suffix=".txt") as requirements:
        requirements.write(text)
        requirements.flush()
        requirement_args = ("-r", requirements.name) if text else ()
        command = (sys.executable, "-m", "pip", "-qq", "--disable-pip-version-check")
        # The modes of modules in built wheels depend on the umask.
        subprocess.run((*command, *args, *requirement_args), check=True, umask=0o022)


def _pins() -> dict[str, str]:
    """Return the pinned requirements of the client and the daemons, by name."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    roots = project["dependencies"] + project["optional-dependencies"]["node"]
    return select_pins((ROOT / "constraints.txt").read_text(), roots)


def select_for_target(requirements: str, arch: str, python: str) -> str:
    """Return the requirements whose markers hold on a Linux target, without the markers.

    pip would evaluate them for the interpreter that runs it, despite `--python-version`.
    """
    # A dependency of wheel. This module is also imported before anything is installed.
    from packaging.markers import Marker

    environment = {"sys_platform": "linux", "platform_machine": MACHINES[arch]}
    environment |= {"python_version": python, "python_full_version": f"{python}.0"}
    selected = []
    for line in requirements.replace("\\\n", "").splitlines():
        requirement, option, hashes = line.partition("--hash")
        pin, _, marker = requirement.partition(";")
        if not marker or Marker(marker).evaluate(environment):
            selected.append(f"{pin.strip()} {option}{hashes}\n")
    return "".join(selected)


def download(directory: Path, arch: str, python: str) -> None:
    """Download the wheels for an architecture and a Python version into a directory."""
    machine = MACHINES[arch]
    target = [f"--platform={platform}_{machine}" for platform in PLATFORMS]
    target += ["--only-binary=:all:", "--implementation=cp", f"--python-version={python}"]
    pins = "".join(pin for name, pin in _pins().items() if name not in SOURCE_ONLY)
    text = select_for_target(pins, arch, python)
    pip("download", "--no-deps", "--require-hashes", *target, f"--dest={directory}", text=text)


def add_license(target: Path) -> None:
    """Copy the license file to `target`, if there is one."""
    if LICENSE.exists():
        shutil.copyfile(LICENSE, target)


def build(directory: Path) -> None:
    """Build pure-Python wheels for Skep and the source-only packages."""
    wheel_args = ("wheel", "--no-deps", "--no-build-isolation", f"--wheel-dir={directory}")
    text = "".join(pin for name, pin in _pins().items() if name in SOURCE_ONLY)
    pip(*wheel_args, "--require-hashes", text=text)
    with tempfile.TemporaryDirectory() as copy:
        # Keep build files out of the working tree.
        for name in SOURCES:
            if (ROOT / name).is_dir():
                ignore = shutil.ignore_patterns("__pycache__")
                shutil.copytree(ROOT / name, Path(copy, name), symlinks=True, ignore=ignore)
            else:
                shutil.copy2(ROOT / name, copy)
        add_license(Path(copy, LICENSE.name))
        # Data files keep their modes, which depend on the umask used for the checkout.
        subprocess.run(("chmod", "-R", "u=rwX,go=rX", copy), check=True)
        pip(*wheel_args, copy)


def render_requirements(directory: Path) -> str:
    """Return a requirements.txt that pins every wheel in the directory."""
    lines = []
    for wheel in sorted(directory.glob("*.whl")):
        name, version, *_, platform = wheel.stem.split("-")
        if name.lower() in SOURCE_ONLY and platform != "any":
            raise SystemExit(f"{wheel.name} is specific to {platform}; it must be pure Python")
        digest = hashlib.sha256(wheel.read_bytes()).hexdigest()
        lines.append(f"{name}=={version} --hash=sha256:{digest}\n")
    return "".join(lines)


def main() -> None:
    """Build the wheelhouse in an empty directory."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("directory", type=Path)
    parser.add_argument("--arch", choices=MACHINES, required=True)
    parser.add_argument(
        "--python", default="3.11", help="Python version in the image (default: %(default)s)"
    )
    options = parser.parse_args()
    options.directory.mkdir(parents=True, exist_ok=True)
    if any(options.directory.glob("*.whl")):
        raise SystemExit(f"{options.directory} already contains wheels; specify an empty directory")
    download(options.directory, options.arch, options.python)
    build(options.directory)
    (options.directory / "requirements.txt").write_text(render_requirements(options.directory))


if __name__ == "__main__":
    main()
