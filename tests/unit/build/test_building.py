"""Tests for the commands that build a stack's images, using scripts that record their arguments."""

from __future__ import annotations

import asyncio
import json
import os
from pathlib import Path
from typing import Any

import pytest

from skep.build.builder import build_all, validate_contexts
from skep.build.engine import Engine
from skep.build.local_images import local_name
from skep.build.reporting import Reporter
from skep.errors import OperationError
from skep.stackfile import ImageBuild, ReadOptions, StackText, read


def read_builds(text: str, directory: Path) -> tuple[ImageBuild, ...]:
    options = ReadOptions({"TOKEN": "honey"}, name="shop", directory=str(directory), can_build=True)
    return read([StackText("a.yml", text)], options).builds


class FakeBuilders:
    """A directory with fake `docker` and `podman` executables that record their arguments."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        for name in ("docker", "podman"):
            script = directory / name
            script.write_text(
                '#!/bin/sh\nprintf "%s\\n" "$@" >"$0.words"\n'
                'for word; do case "$word" in *.json) cat "$word" >"$0.file";; esac; done\n'
                'echo "$BUILDX_NO_DEFAULT_ATTESTATIONS" >"$0.notes"\n'
                'echo "no space" >&2\nexit "${CODE:-0}"\n'
            )
            script.chmod(0o755)
        self.environ = {**os.environ, "PATH": f"{directory}:{os.environ['PATH']}"}

    def build(self, program: str, builds: tuple[ImageBuild, ...], **extra_env: str) -> list[str]:
        """Run the builds and return the arguments that the executable received."""
        compose = (program, "compose") if program == "docker" else ()
        engine = Engine(str(self.directory / program), compose, self.environ | extra_env)
        if program == "podman":
            engine = Engine(program, (), self.environ | extra_env)
        names = {build.key: local_name(build, "shop") for build in builds}
        asyncio.run(build_all(engine, "shop", (builds, ()), names, Reporter()))
        return (self.directory / f"{program}.words").read_text().splitlines()

    def compose_file(self) -> Any:
        """Return the file that was passed to Compose."""
        return json.loads((self.directory / "docker.file").read_text())


@pytest.fixture
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> FakeBuilders:
    builders = FakeBuilders(tmp_path)
    # Executables are looked up in the PATH of this process.
    monkeypatch.setenv("PATH", builders.environ["PATH"])
    return builders


TEXT = """
services:
  web: {build: {context: web, args: {A: "$$1"}, secrets: [token]}}
  db: {image: "acme/db:2", build: db, platform: linux/arm64}
  cache: {image: redis}
secrets: {token: {environment: TOKEN}}
"""


def test_compose_file_contains_only_services_to_build(
    programs: FakeBuilders, tmp_path: Path
) -> None:
    image_builds = read_builds(TEXT, tmp_path)
    args = programs.build("docker", image_builds)
    assert (args[0], args[-1]) == ("compose", "build")
    assert (programs.directory / "docker.notes").read_text() == "1\n", (
        "attestations make the digest depend on the build time"
    )
    file = programs.compose_file()
    secret = file["secrets"].pop("token")["file"]
    assert not Path(secret).exists(), "the secret file must be removed after the build"
    assert file == {
        "name": "shop",
        "secrets": {},
        "services": {
            "web": {
                "image": "shop-web",
                "build": {
                    "context": f"{tmp_path}/web",
                    "args": {"A": "$$1"},
                    "secrets": ["token"],
                },
            },
            "db": {
                "image": "acme/db:2",
                "platform": "linux/arm64",
                "build": {"context": f"{tmp_path}/db"},
            },
        },
    }
    assert [local_name(build, "shop") for build in image_builds] == ["shop-web", "acme/db:2"]


def test_engine_builds_directly_without_compose(programs: FakeBuilders, tmp_path: Path) -> None:
    text = "{context: web, dockerfile: D, target: t, args: {A: b}, pull: true, tags: [x, y]}"
    image_builds = read_builds(
        f"services: {{web: {{platform: linux/arm64, build: {text}}}}}", tmp_path
    )
    line = " ".join(programs.build("podman", image_builds))
    assert line == (
        "build --tag shop-web --target t --build-arg A=b --tag x --tag y --pull "
        f"--platform linux/arm64 --file {tmp_path}/web/D {tmp_path}/web"
    )
    image_builds = read_builds("services: {web: {build: {no_cache_filter: [deps]}}}", tmp_path)
    assert "--no-cache" in " ".join(programs.build("podman", image_builds)).split()
    image_builds = read_builds("services: {web: {build: {context: ., sbom: true}}}", tmp_path)
    with pytest.raises(OperationError, match=r"a.yml:1:25: 'sbom' requires Docker Compose"):
        programs.build("podman", image_builds)


def test_failed_build_reports_output_and_exit_code(
    programs: FakeBuilders, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(OperationError, match=r"a.yml:3:16: .* 'web', 'db': .*exited with code 17"):
        programs.build("docker", read_builds(TEXT, tmp_path), CODE="17")
    assert "no space" in caplog.text


def test_missing_context_or_dockerfile_is_reported_before_building(tmp_path: Path) -> None:
    text = "services: {a: {build: gone}, b: {build: .}, c: {build: 'https://example.com/x.git'}}"
    with pytest.raises(OperationError) as caught:
        validate_contexts(read_builds(text, tmp_path))
    assert str(caught.value) == f"a.yml:1:23: build context directory {tmp_path}/gone not found"
    assert "Dockerfile not found in" in caught.value.others[0]
    (tmp_path / "Containerfile").touch()
    validate_contexts(read_builds("services: {b: {build: .}}", tmp_path))
