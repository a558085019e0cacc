"""Shows objects for all `inspect` commands: as JSON, YAML or text, or single fields of them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Sequence
from typing import Any, TypeVar

from skep.cli.cluster import session
from skep.cli.options import InspectOptions
from skep.cli.terminal import output
from skep.cli.views import gotemplate
from skep.client import Cluster
from skep.listing.objects import plain

V = TypeVar("V")


def inspect(
    options: InspectOptions,
    get: Callable[[Cluster, str], Awaitable[V]],
    pretty: Callable[[Cluster, Sequence[V]], Awaitable[Iterable[str]]],
    docker: Callable[[V], dict[str, Any]] = plain,
) -> None:
    """Write the objects that the options name, which `get` reads. `pretty` returns the text of
    each for --pretty, and `docker` its fields by Docker's names."""
    template = gotemplate.asked(options)

    async def script(cluster: Cluster) -> None:
        found = [await get(cluster, ref) for ref in options.refs]
        if options.pretty:
            print("\n\n".join(await pretty(cluster, found)))
        elif template is not None:
            for view in found:
                print(gotemplate.fill(template, docker(view), plain(view)))
        else:
            output.write([plain(view) for view in found], shape=options.format)

    session.run(options, script)
