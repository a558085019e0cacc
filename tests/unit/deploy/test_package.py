"""Tests for the package's files other than Skep's modules.

`make test SUITE=install` installs the complete package.
"""

from __future__ import annotations

import gzip
import importlib.util
import json
import os
import re
import subprocess
import zipfile
from pathlib import Path
from types import ModuleType

import pytest

from skep.worker.engine.docker.adapters import setup

PACKAGE = Path(__file__).resolve().parents[3] / "deploy/package"
SCRIPTS = ("debian/postinst", "debian/prerm", "debian/postrm", "install", "python3")


@pytest.fixture(scope="module")
def build() -> ModuleType:
    spec = importlib.util.spec_from_file_location("skep_package_build", PACKAGE / "build.py")
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


@pytest.fixture(scope="module")
def tree(build: ModuleType, tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("package")
    compiled = {
        "cp311-cp311-manylinux_2_17_x86_64": "a.cpython-311-x86_64-linux-gnu.so",
        "cp313-cp313-manylinux_2_17_x86_64": "a.cpython-313-x86_64-linux-gnu.so",
        "cp313-cp313-manylinux_2_17_aarch64": "a.cpython-313-aarch64-linux-gnu.so",
    }
    for tag, name in compiled.items():
        with zipfile.ZipFile(directory / f"a-1-{tag}.whl", "w") as wheel:
            wheel.writestr(f"a/{name}", "")
            wheel.writestr("a/__init__.py", "")
            wheel.writestr("a/a.pyx", "")
            wheel.mkdir("a-1.data/data/share/doc/a")
            wheel.writestr("a-1.data/data/share/doc/a/COPYING", "a licence")
    package_tree = directory / "tree"
    build.fill(package_tree, directory, "amd64")
    return package_tree


def test_dependency_licenses_are_included(tree: Path) -> None:
    assert (tree / "opt/skep/share/doc/a/COPYING").read_text() == "a licence"


@pytest.mark.host("dpkg-deb")
def test_package_is_reproducible_regardless_of_file_times(
    build: ModuleType, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SOURCE_DATE_EPOCH", "1800000000")
    packages = []
    for day in (1, 2):
        file = tmp_path / f"{day}/usr/share/skep/file"
        file.parent.mkdir(parents=True)
        file.write_text("the same")
        os.utime(file, (day * 86400, day * 86400))
        build.make_deb(tmp_path / str(day), "amd64", tmp_path / f"{day}.deb")
        packages.append((tmp_path / f"{day}.deb").read_bytes())
    assert packages[0] == packages[1]


def test_unsupported_wheel_install_location_is_rejected(build: ModuleType, tmp_path: Path) -> None:
    with zipfile.ZipFile(tmp_path / "b-1-py3-none-any.whl", "w") as wheel:
        wheel.writestr("b-1.data/headers/b.h", "")
    with pytest.raises(
        SystemExit, match=r"unsupported install location for b-1\.data/headers/b\.h"
    ):
        build.unpack(tmp_path, tmp_path / "lib/site", "amd64")


def test_both_python_versions_find_their_modules(tree: Path) -> None:
    for python in ("3.11", "3.13"):
        names = {
            path.name for path in (tree / f"opt/skep/lib/python{python}/site-packages/a").iterdir()
        }
        assert names == {
            "__init__.py",
            "a.cpython-311-x86_64-linux-gnu.so",
            "a.cpython-313-x86_64-linux-gnu.so",
        }


def test_paths_in_systemd_units_exist(tree: Path) -> None:
    units = sorted((tree / "usr/lib/systemd/system").iterdir())
    assert {unit.stem for unit in units} >= {"skep-agent", "skep-manager", "skep-netproxy"}
    for unit in units:
        text = unit.read_text()
        for path in re.findall(r"^Documentation=file://(.*)$|^ExecStart=(\S+)", text, re.MULTILINE):
            assert os.path.lexists(tree / "".join(path).lstrip("/")), path


@pytest.mark.slow
def test_links_in_documentation_resolve(tree: Path) -> None:
    directory = tree / "usr/share/doc/skep"
    targets = {
        (page.parent / path).resolve()
        for page in (directory / "CHANGELOG.md", *directory.glob("*/*.md"))
        for path in re.findall(r"\]\(([\w./-]+)[#)]", page.read_text())
    }
    assert any("examples" in target.parts for target in targets)
    assert [target for target in targets if not target.exists()] == []


def test_man_page_and_completions_are_included(tree: Path) -> None:
    share = tree / "usr/share"
    manual = gzip.decompress((share / "man/man1/skep.1.gz").read_bytes()).decode()
    assert "\n.B service\n" in manual
    for name in (
        "bash-completion/completions/skep",
        "zsh/vendor-completions/_skep",
        "fish/vendor_completions.d/skep.fish",
    ):
        assert "__complete" in (share / name).read_text()


@pytest.mark.parametrize("name", SCRIPTS)
def test_scripts_are_executable_and_valid(name: str) -> None:
    path = PACKAGE / name
    assert os.access(path, os.X_OK)
    subprocess.run(("sh", "-n", path), check=True)


def test_manager_restarts_before_the_compilation_and_the_agent_after_it(tmp_path: Path) -> None:
    """An old manager would import new modules, and a slow agent would cost the node its tasks."""
    script = (PACKAGE / "debian/postinst").read_text()
    script = re.sub("/opt/skep/bin/python3|systemctl", r"echo \g<0>", script)
    script = re.sub(r" /(run|etc|usr/local)/", r" \1/", script)
    (tmp_path / "run/systemd/system").mkdir(parents=True)
    command = ("sh", "-c", "getent() { :; }\n" + script, "postinst", "configure")
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=60.0)
    steps = re.findall(r"daemon-reload|compileall|(?<=try-restart skep-)\w+", output)
    assert steps == ["daemon-reload", "manager", "compileall", "netproxy", "launcher", "agent"]


@pytest.mark.parametrize(
    "other_settings", [{}, {"live-restore": True, "runtimes": {"kata": {"path": "k"}}}]
)
def test_purge_removes_only_the_skep_runtime_from_daemon_json(
    tmp_path: Path, other_settings: dict[str, object]
) -> None:
    file = tmp_path / "daemon.json"
    if other_settings:
        file.write_text(json.dumps(other_settings, indent=2) + "\n")
        file.chmod(0o600)
    before = file.read_text() if other_settings else None
    assert setup.configure(file, setup.INSTALL_DIR / setup.PROGRAM)
    script = (PACKAGE / "debian/postrm").read_text()
    function = re.search(r"^remove_runtime\(\) \{$.*?^\}$", script, re.MULTILINE | re.DOTALL)
    assert function is not None
    line = f"{function[0]}\nremove_runtime {file}"
    subprocess.run(("sh", "-ec", line), check=True, timeout=60.0)
    assert (file.read_text() if file.exists() else None) == before
    if other_settings:
        assert file.stat().st_mode & 0o777 == 0o600
    assert sorted(tmp_path.iterdir()) == ([file] if other_settings else [])


@pytest.mark.host
def test_purge_keeps_the_files_of_a_mounted_volume(tmp_path: Path) -> None:
    if subprocess.run(("unshare", "-rm", "true"), check=False, timeout=60.0).returncode:
        pytest.skip("requires mount namespaces")
    script = (PACKAGE / "debian/postrm").read_text()
    function = re.search(r"^remove_data\(\) \{$.*?^\}$", script, re.MULTILINE | re.DOTALL)
    assert function is not None
    lines = (
        f"{function[0]}; mkdir -p state/nfs; mount -t tmpfs nfs state/nfs\n"
        "touch state/key state/nfs/data; remove_data state; find state -type f"
    )
    command = ("unshare", "-rm", "sh", "-ec", lines)
    assert subprocess.check_output(command, cwd=tmp_path, timeout=60.0) == b"state/nfs/data\n"
