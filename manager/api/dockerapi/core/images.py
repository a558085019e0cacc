"""Task images in Docker's format.

Managers know the names and registry digests of images, but not their contents.
"""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Any

from skep.domain.base import SECOND_NS, ServiceId, replace
from skep.domain.rows.objects import Task
from skep.domain.spec.imagename import DEFAULT_TAG, parse_image, registry_of, with_digest
from skep.domain.spec.service import PROCESS
from skep.errors import CallError, Code, Rejected
from skep.listing.docker import timestamp
from skep.manager.api.dockerapi.core.filters import Filters
from skep.manager.api.dockerapi.core.specs import ALGORITHM, image_id, spec_of_task
from skep.manager.database.store.core.tables import View

# The number of digits shown in lists. A shorter prefix could be part of a service ID.
_MIN_ID_DIGITS = 12
# Maximum total length of a filter's patterns. Each is compiled to a regular expression.
_PATTERNS_LIMIT = 2048
# Every pattern is compared with every name of every image.
_PATTERN_COUNT_LIMIT = 16
_FILTERS = frozenset(("dangling", "reference"))


def image_list(view: View, filters: Filters) -> list[dict[str, Any]]:
    """Return the response body for `/images/json`.

    Raises:
        Rejected: A filter is not supported or is too large.
    """
    for name in filters:
        if name not in _FILTERS:
            supported = ", ".join(sorted(_FILTERS))
            raise Rejected(
                f"invalid filter '{name[:80]}'; supported filters: {supported}", field="filters"
            )
    if "true" in filters.get("dangling", ()):
        return []
    patterns = filters.get("reference", ("*",))
    if sum(map(len, patterns)) > _PATTERNS_LIMIT:
        raise Rejected(
            f"invalid filter 'reference': longer than {_PATTERNS_LIMIT} characters", field="filters"
        )
    if len(patterns) > _PATTERN_COUNT_LIMIT:
        raise Rejected(
            f"invalid filter 'reference': at most {_PATTERN_COUNT_LIMIT} patterns are allowed",
            field="filters",
        )
    return [
        {
            **_names(image),
            "ParentId": "",
            "Created": _created_at_ns(tasks) // SECOND_NS,
            "Size": 0,
            "VirtualSize": 0,
            "SharedSize": -1,
            "Containers": len(tasks),
            "Labels": {},
        }
        for image, tasks in sorted(images_in_use(view).items())
        if any(fnmatchcase(name, pattern) for name in _aliases(image) for pattern in patterns)
    ]


def image_object(view: View, ref: str) -> dict[str, Any]:
    """Return the image with the given name or ID prefix, or raise CallError if not found."""
    digits = ref.removeprefix(ALGORITHM)
    for image, tasks in images_in_use(view).items():
        is_id = image_id(image).removeprefix(ALGORITHM).startswith(digits)
        if (is_id and len(digits) >= _MIN_ID_DIGITS) or ref in _aliases(image):
            return {
                **_names(image),
                "Parent": "",
                "Comment": "",
                "Created": timestamp(_created_at_ns(tasks)),
                "Author": "",
                "Architecture": "",
                "Os": "linux",
                "Size": 0,
                "VirtualSize": 0,
                "Config": {"Env": [], "Cmd": [], "Entrypoint": [], "Labels": {}},
                "RootFS": {"Type": "layers", "Layers": []},
                "GraphDriver": {"Name": "", "Data": {}},
                "Metadata": {},
            }
    raise CallError(Code.NOT_FOUND, f"No such image: {ref[:80]}")


def images_in_use(view: View) -> dict[str, list[Task]]:
    """Return tasks grouped by image. The image is looked up once per service revision."""
    by_revision: dict[tuple[ServiceId, int], list[Task]] = {}
    for task in view.all(Task):
        by_revision.setdefault((task.service_id, task.revision), []).append(task)
    by_image: dict[str, list[Task]] = {}
    for tasks in by_revision.values():
        spec = spec_of_task(view, tasks[0])
        run = None if spec is None else spec.task.run
        image = with_digest(run.image, run.image_digest) if run and run.image else PROCESS
        by_image.setdefault(image, []).extend(tasks)
    return by_image


def _created_at_ns(tasks: list[Task]) -> int:
    """Return the oldest task's creation time as a stand-in for the image's, which is unknown."""
    return min(task.created_at_ns for task in tasks)


def _names(image: str) -> dict[str, Any]:
    if not registry_of(image):
        # The executable of a process task is not necessarily a valid image reference.
        return {"Id": image_id(image), "RepoTags": [image], "RepoDigests": []}
    name = parse_image(image)
    repository = replace(name, tag="", digest="").familiar
    return {
        "Id": image_id(image),
        "RepoTags": [f"{repository}:{name.tag}"] if name.tag else [],
        "RepoDigests": [f"{repository}@{name.digest}"] if name.digest else [],
    }


def _aliases(image: str) -> tuple[str, ...]:
    """Return every name that clients may use to refer to an image."""
    names = _names(image)
    short = [tag.removesuffix(f":{DEFAULT_TAG}") for tag in names["RepoTags"]]
    canonical = [parse_image(image).text] if registry_of(image) else []
    return (image, *names["RepoTags"], *names["RepoDigests"], *canonical, *short)
