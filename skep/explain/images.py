"""Warnings about images that could not be resolved to a digest."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from skep.domain.spec.service import ServiceSpec


def warnings(specs: Iterable[ServiceSpec], problems: Mapping[str, str]) -> list[str]:
    """Return a warning for each unresolved image. `problems` is keyed by service name.

    The warning ends with Docker's wording, so that users can search for it.
    """
    lines = []
    for spec in specs:
        problem = problems.get(spec.name)
        if not problem:
            continue
        if spec.task.run.image_digest:
            outcome = "using the previously recorded digest"
        else:
            outcome = (
                "its digest was not recorded. Each node will access it independently, possibly "
                "leading to different nodes running different versions of the image"
            )
        lines.append(f"skep: warning: {problem}; {outcome}")
    return list(dict.fromkeys(lines))
