"""Reads the name and the service names of a project, without validating its files."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import NamedTuple

from skep import stackfile
from skep.cli.errors import Exit, Failure
from skep.client.adapters.stackfiles import Sources, is_named_after_directory, load
from skep.domain.releases import step_jobs
from skep.domain.spec.service import StackSpec
from skep.errors import Rejected
from skep.stackfile.stack import name_of


class Outline(NamedTuple):
    """The names that a project's files define."""

    name: str
    """The stack's name, or "" if the files must be given one."""
    services: Mapping[str, tuple[str, ...]]
    """The profiles of each service, by its key in the files."""

    def describes(self, stack: StackSpec) -> bool:
        """Return whether a stack may have been deployed from these files, under another name."""
        keys = {spec.name.removeprefix(f"{stack.name}_") for spec in stack.services}
        steps = (job for spec in stack.services for job in step_jobs(spec))
        keys -= {job.name.removeprefix(f"{stack.name}_") for job in steps}
        return keys <= self.services.keys()


def read_outline(sources: Sources) -> Outline:
    """Read a project's outline. Raises Failure."""
    try:
        files, reading = load(sources, lambda _: None)
        if not is_named_after_directory(sources.paths[0]):
            reading = replace(reading, fallback_name="")
        name, services = (
            name_of(files, reading),
            stackfile.raw_values(files, reading).get("services"),
        )
    except Rejected as error:
        raise Failure(str(error), Exit.USAGE) from None
    entries = services.items() if isinstance(services, dict) else ()
    return Outline(name, {key: _profiles(service) for key, service in entries})


def _profiles(service: object) -> tuple[str, ...]:
    profiles = service.get("profiles") if isinstance(service, dict) else None
    return tuple(map(str, profiles)) if isinstance(profiles, list) else ()
