"""Install Skep, or one of its extras, into .venv, as pinned in constraints.txt.

    python3 deploy/environment.py run|test|check|site

`run` creates the environment, and must come first. $VENV_DIRECTORY selects another directory.
Requires only the standard library.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import tomllib
import venv
import zipfile
from pathlib import Path

from image.wheels import ROOT, select_pins

VENV = ROOT / os.environ.get("VENV_DIRECTORY", ".venv")
PYTHON = VENV / "bin/python"
# With --quiet given twice, pip prints only errors.
PIP = (PYTHON, "-m", "pip", "-qq", "--disable-pip-version-check", "install", "--no-compile")
UV = (VENV / "bin/uv", "pip", "install", "--python", PYTHON)
SYSTEM_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")

# Modules are compiled in advance: a cluster's processes would all compile them at the same time,
# and some environments disable writing bytecode. Files for other Python versions fail silently.
COMPILE = (PYTHON, "-m", "compileall", "-qq", "-j", "0")
# Packages that are not worth compiling: mypy is native code, and Pygments only colors failures.
TOOLS = "pip|setuptools|wheel|mypyc?|pygments"
# Large packages that only optional features load. They are compiled for the tests.
OPTIONAL = "apprise|asyncssh|click|dulwich|markdown|oauthlib|pyroute2"


def find_bundled_pip() -> Path | None:
    """Return the wheel that ensurepip would install, or None if this Python has none."""
    spec = importlib.util.find_spec("ensurepip")
    bundled = spec and spec.origin and Path(spec.origin).with_name("_bundled")
    directories = filter(None, (sysconfig.get_config_var("WHEEL_PKG_DIR"), bundled))
    return next((wheel for path in directories for wheel in Path(path).glob("pip-*.whl")), None)


def download_debian_pip(directory: Path) -> Path:
    """Download pip's wheel, which Debian packages separately, into an empty directory.

    apt uses this machine's mirrors and verifies their signatures. With private package lists, it
    does not require root.
    """
    if shutil.which("apt-get") is None:
        raise SystemExit(f"{sys.executable} has no ensurepip module; install it and try again")
    print("downloading pip with apt-get", flush=True)
    (directory / "lists/partial").mkdir(parents=True)
    # The hooks of `apt-get update` act on the system's own lists and cache.
    (directory / "apt.conf").write_text(
        f'Dir::State::Lists "{directory}/lists"; Dir::Cache "{directory}";\n'
        'Acquire::Languages "none"; APT::Sandbox::User "root";\n'
        "#clear APT::Update;\n"
    )
    apt = ("apt-get", "-qq", "--config-file", directory / "apt.conf")
    # An unrelated repository may be unreachable.
    subprocess.run((*apt, "update"), check=False)
    if subprocess.call((*apt, "download", "python3-pip-whl"), cwd=directory):
        raise SystemExit("failed to download pip; run 'sudo apt-get install python3-venv'")
    subprocess.run(("dpkg-deb", "--extract", *directory.glob("*.deb"), directory), check=True)
    return next(directory.glob("usr/share/python-wheels/pip-*.whl"))


def create() -> None:
    """Create an environment with only pip. Unpacking it takes seconds less than ensurepip."""
    print(f"creating {os.path.relpath(VENV)}", flush=True)
    venv.create(VENV, clear=True, symlinks=True)
    [site] = VENV.glob("lib/*/site-packages")
    with (
        tempfile.TemporaryDirectory() as directory,
        zipfile.ZipFile(find_bundled_pip() or download_debian_pip(Path(directory))) as wheel,
    ):
        wheel.extractall(site)


def install(*args: str | Path, requirements: str = "") -> None:
    """Install packages with uv, or with pip if uv is missing or fails.

    uv is much faster, but does not read pip's configuration, which may select a private index.
    """
    # An isolated build would download an unpinned setuptools.
    args = ("--no-deps", "--no-build-isolation", *args)
    # The system's CA certificates may include a proxy's.
    uv = (*UV, "--system-certs") if SYSTEM_CERTIFICATES.exists() else UV
    stdin = requirements.encode()
    try:
        subprocess.run((*uv, *args), input=stdin, capture_output=True, check=True)
    except (FileNotFoundError, subprocess.CalledProcessError):
        if subprocess.run((*PIP, *args), input=stdin, check=False).returncode:
            raise SystemExit(f"failed to install packages into {VENV}") from None


def install_pinned(names: list[str], constraints: str = "constraints.txt") -> None:
    """Install packages and their dependencies, and verify their hashes."""
    pins = select_pins((ROOT / constraints).read_text(), names)
    install("--require-hashes", "-r", "/dev/stdin", requirements="".join(pins.values()))


def has_pip() -> bool:
    """Return whether the environment exists and can run pip, which a Python upgrade breaks."""
    command = (PYTHON, "-c", "import pip")
    return PYTHON.exists() and subprocess.call(command, stderr=subprocess.DEVNULL) == 0


def compile_packages(excluded: str) -> None:
    """Compile the installed packages, except for names that match a regular expression."""
    subprocess.call((*COMPILE, "-x", f"/site-packages/({excluded})/", VENV / "lib"))


def install_skep(build_tools: list[str], dependencies: list[str]) -> None:
    """Install Skep in editable mode, creating the environment if necessary."""
    if not has_pip():
        create()
    print("installing Skep and its dependencies", flush=True)
    # Installing leaves most CPUs idle.
    sources = ("skep", "manager", "worker", "netproxy")
    with subprocess.Popen(("nice", *COMPILE, *sources), cwd=ROOT):
        for names in (["uv"], build_tools, dependencies):
            install_pinned(names)
        # Use a .pth file: the default import hook takes longer to load than Python itself.
        install("--config-settings", "editable_mode=compat", "--editable", ROOT)
        compile_packages(f"{TOOLS}|{OPTIONAL}")


def main(group: str) -> None:
    """Install one group of packages."""
    # pip and setuptools run several times, so let them cache the modules that they load.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"]
    if group == "run":
        install_skep(extras["build"], project["dependencies"] + extras["node"])
    elif group == "site":
        install_pinned(extras[group], "deploy/site/constraints.txt")
    else:
        print(f"installing the packages for 'make {group}'", flush=True)
        install_pinned(extras[group])
        compile_packages(TOOLS)


if __name__ == "__main__":
    main(sys.argv[1])
