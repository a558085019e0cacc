"""Server-side rendering of CLI output.

A command that only prints a rendered result does not need to import the domain classes, which would
dominate its startup time.
"""

from __future__ import annotations

from skep.domain.base import Struct


class GetTableRequest(Struct, frozen=True, kw_only=True):
    """Requests the rendered output of a CLI command."""

    command: str
    """The command, such as "service.ls" or "service.inspect"."""
    refs: tuple[str, ...] = ()
    """The objects to show. Defaults to all objects of the kind."""
    filters: tuple[str, ...] = ()
    """Filters such as "name=web"."""
    all: bool = False
    no_trunc: bool = False
    """Do not truncate values."""
    allow_stale: bool = False
    include_certificates: bool = False
    """Include the certificate status of nodes."""


class GetTableResponse(Struct, frozen=True, kw_only=True):
    """A list or complete objects, as JSON. See `skep.listing.reads`."""

    json: str
