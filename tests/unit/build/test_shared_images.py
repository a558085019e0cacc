"""Images that several services run or are built on. A script replaces Podman."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import pytest

from skep.build import pipeline
from skep.build.bases import map_bases
from skep.build.engine import Engine
from skep.build.local_images import LocalBuilds
from skep.build.reporting import Reporter
from skep.domain.rows.images import named_images
from skep.domain.spec.container import ContainerSpec
from skep.errors import OperationError
from skep.stackfile import ParsedStack, ReadOptions, StackFileError, StackText, read, read_preview

# An image's ID is the name of its repository. Each build logs its name and its Dockerfile.
PODMAN = f"""#!{sys.executable} -IS
import sys
words = sys.argv[1:]
name = words[min(2, len(words) - 1)].partition(":")[0].rpartition("/")[2]
if words[0] == "build":
    file = words[words.index("--file") + 1] if "--file" in words else words[-1] + "/Dockerfile"
    print(name, open(file).read(), file=open(sys.argv[0] + ".log", "a"))
if words[:2] == ["image", "inspect"]:
    print('[{{"Id": "%s", "RootFS": {{}}}}]' % name)
"""


def parse(services: str, directory: Path = Path("/src"), preview: str = "") -> ParsedStack:
    options = ReadOptions({}, name="shop", directory=str(directory), can_build=True)
    files = [StackText("a.yml", f"services: {{{services}}}")]
    return read_preview(files, options, preview) if preview else read(files, options)


def build(stack: ParsedStack, directory: Path, *keys: str, **dockerfiles: str) -> list[str]:
    """Build some services of a stack, and return the builder's log."""
    for name, text in dockerfiles.items():
        (directory / name).mkdir()
        (directory / name / "Dockerfile").write_text(text)
    program = directory / "podman"
    program.write_text(PODMAN)
    program.chmod(0o755)
    local = LocalBuilds(Engine(str(program), (), os.environ), stack.spec.name, stack.builds)
    asyncio.run(local.run(keys or [item.key for item in stack.builds], Reporter()))
    return (directory / "podman.log").read_text().splitlines()


@pytest.mark.slow
def test_equal_builds_run_once_and_different_builds_do_not(tmp_path: Path) -> None:
    stack = parse(
        "a: {build: app}, b: {build: {context: ./app, dockerfile: Dockerfile}, image: b},"
        "c: {build: {context: app, target: t}}, d: {build: {context: app, args: [A=1]}},"
        "e: {build: app, platform: linux/arm64}",
        tmp_path,
    )
    assert build(stack, tmp_path, app="FROM x") == [f"{key} FROM x" for key in "acde"]


@pytest.mark.slow
@pytest.mark.parametrize("preview", ["", "pr-1"])
@pytest.mark.parametrize(("image", "name"), [("image: base", "base:latest"), ("", "shop-base")])
def test_base_image_is_built_first_and_referenced_by_id(
    tmp_path: Path, preview: str, image: str, name: str
) -> None:
    stack = parse(f"web: {{build: web}}, base: {{build: base, {image}}}", tmp_path, preview)
    assert build(stack, tmp_path, "web", web=f"FROM {name}", base="FROM base") == [
        "base FROM base",
        f"web FROM skep.internal/{stack.spec.name}/base:id-base",
    ]


def test_circular_base_images_are_rejected(tmp_path: Path) -> None:
    stack = parse("a: {build: a, image: a}, b: {build: b, image: b}", tmp_path)
    with pytest.raises(OperationError, match="circular dependency"):
        build(stack, tmp_path, a="FROM b", b="FROM a")


def test_only_image_references_in_a_dockerfile_are_substituted() -> None:
    text = """\
ARG NAME=other TAG="1"
# FROM app:1
from --platform=$BUILDPLATFORM \\
  @ as first
RUN python <<EOF
from app:1 import x
EOF
RUN --mount=type=bind,from=@,target=/a echo --from=app:1
FROM other AS app
COPY --from=app /a /a
COPY --chown=1 --from=@ /a /a
"""
    original = text.replace("@", "${NAME}:$TAG", 1).replace("@", "app:1")
    images = {"app:1": "@", "app": "wrong"}
    assert map_bases(original, {"NAME": "app"}, set(), lambda name: images.get(name, name)) == text


def test_services_and_steps_that_name_a_built_image_get_its_digest() -> None:
    stack = parse(
        "web: {build: ., image: app, pre_start: [{command: [migrate], per_replica: false}]},"
        "worker: {image: 'app:latest', pull_policy: never}, db: {image: 'app:2'},"
        "other: {image: app, pull_policy: always}"
    )
    (web,) = pipeline.used_builds(stack, ["shop_worker"])
    assert pipeline.used_builds(stack, ["shop_db"]) == []
    services = pipeline.with_images(stack, {web.cluster_image: "built"}).spec.services
    assert {spec.name: next(named_images(spec))[0] for spec in services} == {
        "shop_web": "built",
        "shop_web-pre-start-1": "built",
        "shop_worker": "built",
        "shop_db": "app:2",
        "shop_other": "app",
    }
    assert services[1].task.run.container.pull_policy is ContainerSpec().pull_policy


def test_name_that_two_different_builds_share_cannot_be_referenced() -> None:
    builds = "a: {build: a, image: app}, b: {build: b, image: app}"
    parse(builds)
    with pytest.raises(StackFileError, match="image 'app' is ambiguous"):
        parse(f"{builds}, c: {{image: app}}")


def test_services_with_similar_names_get_separate_repositories() -> None:
    stack = parse("Web: {build: a}, web: {build: b}")
    images = [spec.task.run.image for spec in stack.spec.services]
    assert images == [item.cluster_image for item in stack.builds]
    assert images[0] != images[1] == "skep.internal/shop/web:latest"
