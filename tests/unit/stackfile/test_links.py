"""`include` and `extends`, as `docker compose config` 5.5.1 reads them."""

from __future__ import annotations

import errno
from collections.abc import Mapping

import pytest

from skep.domain.spec.service import DOCKER
from skep.stackfile import ParsedStack, ReadOptions, StackFileError, StackText, raw_values, read


def reading(files: Mapping[str, str], **environ: str) -> ReadOptions:
    """For a stack file in /srv, with others beside it."""

    def opened(path: str) -> bytes:
        name = path.removeprefix("/srv/")
        if name not in files:
            raise FileNotFoundError(errno.ENOENT, "No such file or directory", path)
        return files[name].encode()

    return ReadOptions(environ, name="shop", directory="/srv", open=opened, default_engine=DOCKER)


def load(files: Mapping[str, str], *names: str, **environ: str) -> ParsedStack:
    texts = [StackText(f"shop/{name}", files[name]) for name in names or ("a.yml",)]
    return read(texts, reading(files, **environ))


def images(found: ParsedStack) -> dict[str, str]:
    return {at.name.removeprefix("shop_"): at.task.run.image for at in found.spec.services}


def refused(files: Mapping[str, str]) -> list[str]:
    with pytest.raises(StackFileError) as caught:
        load(files)
    return [str(caught.value), *caught.value.additional_errors]


INCLUDED = {
    "a.yml": "include: [sub/b.yml]\nservices: {a: {image: a}}\n",
    "sub/b.yml": "name: b\nservices: {b: {image: 'b:${V}', env_file: e, volumes: ['./x:/x']}}\n",
    "sub/e": "E=1\n",
    "sub/.env": "V=own\n",
}


def test_an_included_file_has_its_own_folder_and_variables() -> None:
    found = load(INCLUDED)
    assert images(found) == {"a": "a", "b": "b:own"}
    (run,) = (at.task.run for at in found.spec.services if at.name == "shop_b")
    assert dict(run.env) == {"E": "1"}
    assert [at.source for at in run.mounts] == ["/srv/sub/x"]
    assert found.locations["service", "shop_b"] == "shop/sub/b.yml:2:12"


def test_variables_of_the_including_file_come_first() -> None:
    assert images(load(INCLUDED, V="outer"))["b"] == "b:outer"


def test_an_included_file_may_name_its_folder_and_variables() -> None:
    whole = "include: [{path: [sub/b.yml, c.yml], project_directory: ., env_file: v}]\nservices: {}"
    more = {"v": "V=x\n", "e": "E=2\n", "c.yml": "services: {b: {user: u}}"}
    found = load(INCLUDED | more | {"a.yml": whole})
    (service,) = found.spec.services
    run = service.task.run
    assert (run.image, run.user, dict(run.env)) == ("b:x", "u", {"E": "2"})
    assert [at.source for at in run.mounts] == ["/srv/x"]


def test_what_includes_is_merged_over_it_and_the_first_over_later_ones() -> None:
    files = {
        "a.yml": "include: [b.yml, c.yml]\nservices: {x: {user: a}}",
        "b.yml": "services: {x: {image: b, ports: ['80:80']}}",
        "c.yml": "services: {x: {image: c, hostname: c}, y: {image: c}}",
        "over.yml": "services: {x: {ports: !reset []}}",
    }
    found = load(files, "a.yml", "over.yml")
    assert images(found) == {"x": "b", "y": "c"}
    (service,) = (at for at in found.spec.services if at.name == "shop_x")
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


def test_a_service_is_merged_over_the_one_that_it_extends() -> None:
    found = load(EXTENDED)
    a, b = found.spec.services
    assert images(found) == {"a": "base", "b": "base"}
    assert dict(a.task.run.env) == dict(b.task.run.env) == {"A": "1", "B": "2", "E": "1"}
    assert [at.source for at in b.task.run.mounts] == ["/srv/sub/more/x", "/srv/sub/x"]
    assert (b.task.run.args, [at.published for at in b.ports]) == (("y",), [81])


def test_files_without_replaced_variables_are_put_together_as_well() -> None:
    values = raw_values([StackText("a.yml", INCLUDED["a.yml"])], reading(INCLUDED))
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
            "shop/a.yml:1:10: include must be a list, got 'b.yml'",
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
def test_what_is_wrong_with_them(files: Mapping[str, str], error: str) -> None:
    assert refused(files)[0] == error


def test_files_that_include_each_other_many_times_are_refused() -> None:
    files = {f"{n}.yml": f"include: [{n + 1}.yml, ./{n + 1}.yml]" for n in range(20)}
    files["20.yml"] = "services: {a: {image: a}}"
    assert (
        "too many included files: the limit is 500"
        in refused(files | {"a.yml": "include: [0.yml]"})[0]
    )
