"""Prints the results of read-only commands in the requested format.

`skep.listing.reads` produces the results, either locally or on a manager. This module avoids slow
imports for the latter case.
"""

from __future__ import annotations

from skep.cli.options import FilterOptions, InspectOptions, ListOptions, Options, StaleOptions
from skep.cli.terminal import output
from skep.cli.views import table

TYPE_CHECKING = False
if TYPE_CHECKING:
    from typing import Any

    from skep.client import Cluster


def request(command: str, options: Options) -> dict[str, Any]:
    """Return the `GetTableRequest` for a command such as "service.ls", keyed by field name."""
    filters = options.filter if isinstance(options, FilterOptions) else {}
    if statuses := vars(options).get("status"):
        filters = {**filters, "status": [*filters.get("status", ()), *statuses]}
    return {
        "command": command,
        "refs": _refs(options),
        "filters": tuple(f"{key}={value}" for key, values in filters.items() for value in values),
        "all": bool(vars(options).get("all")),
        "no_trunc": isinstance(options, ListOptions) and options.no_trunc,
        "allow_stale": isinstance(options, StaleOptions) and options.stale,
        "include_certificates": command == "node.ls" and _shows_certificates(options),
    }


def _refs(options: Options) -> tuple[str, ...]:
    """Return the command's object references, from either its `refs` or its `name` argument."""
    values = vars(options)
    return tuple(values.get("refs") or ([values["name"]] if "name" in values else []))


def _shows_certificates(options: Options) -> bool:
    assert isinstance(options, ListOptions)
    if options.quiet or options.format in ("table", "json", "yaml"):
        return False
    from skep.cli.views import listformat

    return listformat.uses_field(options.format, "TLSStatus")


async def show(cluster: Cluster, command: str, options: Options) -> None:
    """Fetch and print a command's results. Raises ClientError or Failure."""
    import msgspec

    from skep.domain.messages.tables import GetTableRequest
    from skep.listing.reads import READS

    message = msgspec.convert(request(command, options), GetTableRequest)
    write(await READS[command](cluster, message), options)


def write(result: Any, options: Options) -> None:
    """Print a listing, or the objects of an inspect command.

    Each inspected object is a pair of its fields in Docker's format and in Skep's.
    """
    if isinstance(options, ListOptions):
        table.write(result, options)
        return
    assert isinstance(options, InspectOptions)
    if options.format in ("json", "yaml"):
        output.write([native for _, native in result], shape=options.format)
    else:
        from skep.cli.views import gotemplate

        template = gotemplate.parse(options.format)
        for docker, native in result:
            print(gotemplate.fill(template, docker, native))
