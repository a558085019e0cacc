"""Tests that `include` and `extends` behave as in `docker compose config` 5.5.1."""

from __future__ import annotations

import errno
from collections.abc import Mapping

import pytest

from skep.domain.spec.service import DOCKER
from skep.stackfile import ParsedStack, ReadOptions, StackFileError, StackText, raw_values, read


def read_options(files: Mapping[str, str], **environ: str) -> ReadOptions:
    """Return options for reading a stack file in /srv that can refer to `files`."""

    def open_file(path: str) -> bytes:
        name = path.removeprefix("/srv/")
        if name not in files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return files[name].encode()

    return ReadOptions(
        environ, name="shop", directory="/srv", open=open_file, default_engine=DOCKER
    )


def load(files: Mapping[str, str], *names: str, **environ: str) -> ParsedStack:
    texts = [StackText(f"shop/{name}", files[name]) for name in names or ("a.yml",)]
    return read(texts, read_options(files, **environ))


def images(stack: ParsedStack) -> dict[str, str]:
    return {spec.name.removeprefix("shop_"): spec.task.run.image for spec in stack.spec.services}


def load_errors(files: Mapping[str, str]) -> list[str]:
    with pytest.raises(StackFileError) as caught:
        load(files)
    return [str(caught.value), *caught.value.additional_errors]


INCLUDED = {
    "a.yml": "include: [sub/b.yml]\nservices: {a: {image: a}}\n",
    "sub/b.yml": "name: b\nservices: {b: {image: 'b:${V}', env_file: e, volumes: ['./x:/x']}}\n",
    "sub/e": "E=1\n",
    "sub/.env": "V=own\n",
}


def test_included_file_has_its_own_directory_and_variables() -> None:
    stack = load(INCLUDED)
    assert images(stack) == {"a": "a", "b": "b:own"}
    (run,) = (item.task.run for item in stack.spec.services if item.name == "shop_b")
    assert dict(run.env) == {"E": "1"}
    assert [item.source for item in run.mounts] == ["/srv/sub/x"]
    assert stack.locations["service", "shop_b"] == "shop/sub/b.yml:2:12"


def test_variables_of_including_file_take_precedence() -> None:
    assert images(load(INCLUDED, V="outer"))["b"] == "b:outer"


def test_include_accepts_project_directory_and_env_file() -> None:
    main = "include: [{path: [sub/b.yml, c.yml], project_directory: ., env_file: v}]\nservices: {}"
    extra_files = {"v": "V=x\n", "e": "E=2\n", "c.yml": "services: {b: {user: u}}"}
    stack = load(INCLUDED | extra_files | {"a.yml": main})
    (service,) = stack.spec.services
    run = service.task.run
    assert (run.image, run.user, dict(run.env)) == ("b:x", "u", {"E": "2"})
    assert [mount.source for mount in run.mounts] == ["/srv/x"]


def test_including_file_wins_and_earlier_include_wins_over_later() -> None:
    files = {
        "a.yml": "include: [b.yml, c.yml]\nservices: {x: {user: a}}",
        "b.yml": "services: {x: {image: b, ports: ['80:80']}}",
        "c.yml": "services: {x: {image: c, hostname: c}, y: {image: c}}",
        "over.yml": "services: {x: {ports: !reset []}}",
    }
    stack = load(files, "a.yml", "over.yml")
    assert images(stack) == {"x": "b", "y": "c"}
    (service,) = (spec for spec in stack.spec.services if spec.name == "shop_x")
    run = service.task.run
    assert (run.user, run.container.hostname, service.ports) == ("a", "c", ())


EXTENDED = {
    "a.yml": """
services:
  a: {extends: {service: web, file: sub/base.yml}, environment: {B: 2}}
  b: {extends: a, command: y, ports: !override ["81:80"]}
""",
    "sub/base.yml": """
services:
  web: {extends: {service: common, file: more/base.yml}, ports: ["80:80"], volumes: ["./x:/x"]}
""",
    "sub/more/base.yml": """
services:
  common: {image: base, env_file: e, environment: {A: 1, B: 1}, volumes: ["./x:/y"]}
""",
    "sub/more/e": "E=1\n",
}


def test_service_is_merged_over_the_service_it_extends() -> None:
    stack = load(EXTENDED)
    a, b = stack.spec.services
    assert images(stack) == {"a": "base", "b": "base"}
    assert dict(a.task.run.env) == dict(b.task.run.env) == {"A": "1", "B": "2", "E": "1"}
    assert [item.source for item in b.task.run.mounts] == ["/srv/sub/more/x", "/srv/sub/x"]
    assert (b.task.run.args, [item.published for item in b.ports]) == (("y",), [81])


def test_includes_are_resolved_without_interpolation() -> None:
    values = raw_values([StackText("a.yml", INCLUDED["a.yml"])], read_options(INCLUDED))
    assert values["services"]["b"]["image"] == "b:${V}"


@pytest.mark.parametrize(
    ("files", "error"),
    [
        (
            {"a.yml": "include: [no.yml]\nservices: {a: {image: a}}"},
            "shop/a.yml:1:11: /srv/no.yml: No such file or directory",
        ),
        (
            {"a.yml": "include: b.yml"},
            "shop/a.yml:1:10: include must be a list, got a single value",
        ),
        (
            {"a.yml": "include: [{env_file: x}]"},
            "shop/a.yml:1:11: an include entry requires 'path'",
        ),
        (
            {"a.yml": "include: [b.yml]", "b.yml": "include: [c.yml]", "c.yml": "include: [b.yml]"},
            "shop/c.yml:1:11: circular include: /srv/b.yml includes itself; remove one 'include'",
        ),
        (
            {"a.yml": "include: [b.yml]", "b.yml": "services: {a: {image: a, portz: 1}}"},
            "shop/b.yml:1:26: unknown key 'portz' in a service; did you mean 'ports'?",
        ),
        (
            {"a.yml": "services: {a: {image: a, extends: bb}, bbb: {image: b}}"},
            "shop/a.yml:1:35: cannot extend service 'bb': not found; did you mean 'bbb'?",
        ),
        (
            {"a.yml": "services: {a: {image: a, extends: {file: b.yml}}}"},
            "shop/a.yml:1:35: 'extends' requires 'service', the name of the service to extend",
        ),
        (
            {"a.yml": "services: {a: {image: a, extends: b}, b: {image: b, extends: a}}"},
            "shop/a.yml:1:35: circular 'extends': service 'b' extends itself; remove one 'extends'",
        ),
    ],
)
def test_invalid_include_or_extends_is_rejected(files: Mapping[str, str], error: str) -> None:
    assert load_errors(files)[0] == error


@pytest.mark.slow
def test_exponential_includes_are_rejected() -> None:
    files = {f"{n}.yml": f"include: [{n + 1}.yml, ./{n + 1}.yml]" for n in range(20)}
    files["20.yml"] = "services: {a: {image: a}}"
    assert (
        "too many included files: the limit is 500"
        in load_errors(files | {"a.yml": "include: [0.yml]"})[0]
    )
