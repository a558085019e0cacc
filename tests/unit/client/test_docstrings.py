"""Every public method of the client documents its arguments, its result and its errors."""

from __future__ import annotations

import ast
import builtins
import inspect
import re
import textwrap
from collections.abc import Callable

import pytest

from skep import client
from skep.client import images, sync
from skep.client.execution import Execution
from skep.errors import Rejected

ERRORS = {**vars(builtins), **vars(client), **vars(images), "Rejected": Rejected}
# These methods cannot fail.
WITHOUT_ERRORS = {
    "Cluster.close",
    "Execution.close",
    "ImagePush.receive",
    "Connection.close",
    *("Attachment.send", "Attachment.end_input", "Attachment.resize", "Attachment.close"),
}
WITH_EXAMPLE = {
    "connect",
    *("Cluster.logs", "Cluster.wait_converged", "Cluster.watch", "Jobs.start", "Tasks.exec"),
    *("Services.change", "Services.create", "Services.rollback", "Services.run", "Services.why"),
    *("Stacks.deploy", "Stacks.deploy_file", "Stacks.rollback", "Stacks.wait"),
}


def public_functions() -> dict[str, Callable[..., object]]:
    """Return the client's public functions and methods, by qualified name."""
    # Each blocking wrapper names the async class that it wraps in its base class.
    wrapped = [
        vars(wrapper)["__orig_bases__"][0].__args__[0] for wrapper in sync.Blocking.__subclasses__()
    ]
    methods = {
        method.__qualname__: method
        for cls in (*wrapped, images.ImagePush)
        for name, method in vars(cls).items()
        if inspect.isfunction(method) and not name.startswith("_")
    }
    return {"connect": client.connect, "sync.connect": sync.connect, **methods}


FUNCTIONS = public_functions()


def section(function: Callable[..., object], title: str) -> str:
    """Return the dedented body of a docstring section, or "" if it is missing."""
    match = re.search(rf"^{title}:\n((?: .*\n?)+)", inspect.getdoc(function) or "", re.MULTILINE)
    return textwrap.dedent(match[1]) if match else ""


def entries(function: Callable[..., object], title: str) -> list[str]:
    """Return the names that have a description in a docstring section."""
    return re.findall(r"^\*?(\w+): \S", section(function, title), re.MULTILINE)


def test_all_resources_are_covered() -> None:
    assert {*WITH_EXAMPLE, *WITHOUT_ERRORS, Execution.send.__qualname__} <= FUNCTIONS.keys()


@pytest.mark.slow
@pytest.mark.parametrize("name", FUNCTIONS)
def test_public_function_is_documented(name: str) -> None:
    function = FUNCTIONS[name]
    signature = inspect.signature(function)
    parameters = [parameter for parameter in signature.parameters if parameter != "self"]
    assert entries(function, "Args") == parameters

    has_result = bool(section(function, "Returns") or section(function, "Yields"))
    assert has_result == (signature.return_annotation != "None")

    errors = entries(function, "Raises")
    assert errors or name in WITHOUT_ERRORS
    assert all(issubclass(ERRORS[error], Exception) for error in errors)

    example = section(function, "Example")
    assert example or name not in WITH_EXAMPLE
    compile(example, name, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
