"""Shared output of the `inspect` commands: JSON, YAML, text or selected fields."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, TypeVar

from skep.cli.cluster import session
from skep.cli.options import InspectOptions
from skep.cli.terminal import output
from skep.cli.views import gotemplate
from skep.client import Cluster, NotFound
from skep.listing.objects import to_json_value

V = TypeVar("V")


def inspect(
    options: InspectOptions,
    get: Callable[[Cluster, str], Awaitable[V]],
    pretty: Callable[[Cluster, Sequence[V]], Awaitable[Iterable[str]]],
    docker: Callable[[V], dict[str, Any]] = to_json_value,
) -> None:
    """Print the objects named in the options.

    Args:
        options: Object references and output format.
        get: Fetches one object.
        pretty: Returns the text of each object, for --pretty.
        docker: Returns an object's fields under Docker's names, for templates.
    """
    template = gotemplate.from_options(options)

    async def get_by_any_prefix(cluster: Cluster, ref: str) -> V:
        try:
            return await get(cluster, ref)
        except NotFound as error:
            if "id" not in error.details:
                raise
            return await get(cluster, error.details["id"])

    async def script(cluster: Cluster) -> None:
        views = [await get_by_any_prefix(cluster, ref) for ref in options.refs]
        if options.pretty:
            print("\n\n".join(await pretty(cluster, views)))
        elif template is not None:
            for view in views:
                print(gotemplate.fill(template, docker(view), to_json_value(view)))
        else:
            output.write([to_json_value(view) for view in views], shape=options.format)

    session.run(options, script)
