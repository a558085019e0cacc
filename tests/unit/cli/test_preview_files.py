"""Tests that a preview's stack files can read only their project and the allowed variables."""

from __future__ import annotations

from pathlib import Path

import pytest

from skep.build.builder import hide_git
from skep.cli.commands.stack import stack_sources
from skep.cli.errors import Failure
from skep.cli.files.stack_loading import read_stack
from skep.cli.parser.stack import StackChangeOptions
from skep.domain.spec.service import DOCKER
from skep.stackfile import ParsedStack

CANARY = "canary-7f3a"


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    project = tmp_path / "shop"
    (project / ".git").mkdir(parents=True)
    for path in (tmp_path / "private", project / ".git/config"):
        path.write_text(f"TOKEN={CANARY}\n")
    (tmp_path / "other.yaml").write_text("services: {other: {image: app}}")
    (project / "link").symlink_to(tmp_path / "private")
    (project / "up").symlink_to(tmp_path)
    (project / "loop").symlink_to("loop")
    (project / "indirect").symlink_to("loop/../link")
    (project / "Dockerfile").write_text("FROM scratch\n")
    monkeypatch.chdir(project)
    monkeypatch.setenv("CI_TOKEN", CANARY)
    monkeypatch.setenv("SKEP_HOME", str(tmp_path / "home"))
    return project


def read(web: str = "", top: str = "", *env: str, preview: str = "pr-1") -> ParsedStack:
    Path("compose.yaml").write_text(f"services:\n  web: {{image: app, {web}}}\n{top}")
    options = StackChangeOptions(name="shop", preview=preview, preview_env=env)
    return read_stack(stack_sources(options), DOCKER)


@pytest.mark.slow
@pytest.mark.parametrize("path", ["../private", "link", "up/private", ".git/config", "indirect"])
@pytest.mark.parametrize(
    ("web", "top"),
    [
        ("env_file: PATH", ""),
        ("env_file: [{path: PATH, required: false}]", ""),
        ("label_file: PATH", ""),
        ("extends: {file: PATH, service: a}", ""),
        ("", "include: [PATH]"),
        ("configs: [a]", "configs: {a: {file: PATH}}"),
        ("build: {secrets: [a]}", "secrets: {a: {file: PATH}}"),
        ("build: PATH", ""),
        ("build: {dockerfile: PATH}", ""),
        ("build: {additional_contexts: {a: PATH}}", ""),
        ("build: {ssh: [a=PATH]}", ""),
    ],
)
def test_files_outside_the_project_are_rejected(web: str, top: str, path: str) -> None:
    with pytest.raises(Failure, match=r"a preview can(not)? (read|follow)"):
        read(web.replace("PATH", path), top.replace("PATH", path))


def test_no_deploy_sends_a_mounted_file_from_outside() -> None:
    volumes = "volumes: ['./link:/a:ro']"
    for stack in (read(volumes, preview=""), read(volumes)):
        (local,) = stack.spec.local_paths
        assert (local.state.value, local.bundle, local.digest) == ("outside", b"", b"")
        assert CANARY not in repr(stack)


@pytest.mark.parametrize("name", [".env", "compose.override.yaml", ".dockerignore"])
def test_implicit_files_cannot_be_links_to_the_outside(project: Path, name: str) -> None:
    (project / name).symlink_to("../other.yaml")
    with pytest.raises(Failure, match="can read only files under"):
        read("build: .")


def test_dotenv_cannot_choose_another_project_directory(project: Path) -> None:
    (project / ".env").write_text("COMPOSE_FILE=../other.yaml:compose.yaml")
    with pytest.raises(Failure, match="can read only files under"):
        read()


@pytest.mark.parametrize(
    "option",
    [
        "ssh: [default]",
        "network: host",
        "privileged: true",
        "context: 'git@example.org:private.git'",
        "dockerfile: Dockerfile.in",
        "cache_from: ['type=local,src=/cache']",
        "secrets: [{source: a, target: 'a,b'}]",
    ],
)
def test_build_options_that_access_the_host_are_rejected(option: str) -> None:
    with pytest.raises(Failure, match="build of 'web'"):
        read(f"build: {{{option}}}", "secrets: {a: {content: x}}")


def test_only_named_variables_come_from_the_environment(project: Path) -> None:
    (project / ".env").write_text("OWN=own\nCOPY=${CI_TOKEN}\n")
    web = "environment: [CI_TOKEN, 'A=$CI_TOKEN', COPY, OWN, SKEP_PREVIEW], "
    web += "build: {args: [CI_TOKEN]}"
    stack = read(web)
    assert CANARY not in repr(stack)
    assert "pr-1" in repr(stack.spec.services[0].task.run.env)
    assert "own" in repr(stack.spec.services[0].task.run.env)
    secret = ("secrets: [a]", "secrets: {a: {environment: CI_TOKEN}}")
    with pytest.raises(Failure, match="'CI_TOKEN' is not set"):
        read(*secret)
    assert read(*secret, "CI_TOKEN").secrets[0].data == CANARY.encode()


def test_a_build_context_has_no_git_directory(tmp_path: Path) -> None:
    stack = read("build: {context: ., additional_contexts: {a: ., b: 'docker-image://app'}}")
    (build,) = hide_git(stack.builds, tmp_path)
    context = Path(str(build.options["context"]))
    assert (context / "Dockerfile").is_file()
    assert (context / "link").is_symlink()
    assert not (context / ".git").exists()
    assert build.options["additional_contexts"] == {"a": str(context), "b": "docker-image://app"}
