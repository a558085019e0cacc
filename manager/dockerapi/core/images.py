"""The images of tasks. Managers know their names, and their digests in registries, but nothing of
what is in them."""

from __future__ import annotations

from fnmatch import fnmatchcase
from typing import Any

from skep.domain.base import SECOND_NS, ServiceId, replace
from skep.domain.rows.objects import Task
from skep.domain.spec.imagename import DEFAULT_TAG, parse_image, registry_of, with_digest
from skep.domain.spec.service import PROCESS
from skep.errors import CallError, Code, Rejected
from skep.listing.docker import timestamp
from skep.manager.dockerapi.core.filters import Filters
from skep.manager.dockerapi.core.specs import ALGORITHM, image_id, spec_of_task
from skep.manager.store.core.tables import View

# As many digits as lists show. Fewer may be the beginning of a service's id.
_LEAST_DIGITS = 12
# The total length of the patterns in a filter. Each is compiled to a regular expression.
_PATTERNS_LIMIT = 2048
# Each is compared with every name of every image.
_PATTERN_COUNT_LIMIT = 16
_KNOWN = frozenset(("dangling", "reference"))


def image_list(view: View, filters: Filters) -> list[dict[str, Any]]:
    """The answer to `/images/json`. Raises Rejected for a filter that isn't supported."""
    for name in filters:
        if name not in _KNOWN:
            known = ", ".join(sorted(_KNOWN))
            raise Rejected(f"invalid filter '{name[:80]}'; known are {known}", field="filters")
    if "true" in filters.get("dangling", ()):
        return []
    patterns = filters.get("reference", ("*",))
    if sum(map(len, patterns)) > _PATTERNS_LIMIT:
        raise Rejected(
            f"invalid filter 'reference': longer than {_PATTERNS_LIMIT} characters", field="filters"
        )
    if len(patterns) > _PATTERN_COUNT_LIMIT:
        raise Rejected(
            f"invalid filter 'reference': at most {_PATTERN_COUNT_LIMIT} patterns", field="filters"
        )
    return [
        {
            **_names(image),
            "ParentId": "",
            "Created": _since_ns(tasks) // SECOND_NS,
            "Size": 0,
            "VirtualSize": 0,
            "SharedSize": -1,
            "Containers": len(tasks),
            "Labels": {},
        }
        for image, tasks in sorted(images_in_use(view).items())
        if any(fnmatchcase(name, each) for name in _spellings(image) for each in patterns)
    ]


def image_object(view: View, ref: str) -> dict[str, Any]:
    """The image with this name, or with an id that begins so. Raises CallError."""
    digits = ref.removeprefix(ALGORITHM)
    for image, tasks in images_in_use(view).items():
        is_id = image_id(image).removeprefix(ALGORITHM).startswith(digits)
        if (is_id and len(digits) >= _LEAST_DIGITS) or ref in _spellings(image):
            return {
                **_names(image),
                "Parent": "",
                "Comment": "",
                "Created": timestamp(_since_ns(tasks)),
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
    """The tasks of each image. Those of a service have one together."""
    alike: dict[tuple[ServiceId, int], list[Task]] = {}
    for task in view.all(Task):
        alike.setdefault((task.service_id, task.revision), []).append(task)
    found: dict[str, list[Task]] = {}
    for tasks in alike.values():
        spec = spec_of_task(view, tasks[0])
        run = None if spec is None else spec.task.run
        image = with_digest(run.image, run.image_digest) if run and run.image else PROCESS
        found.setdefault(image, []).extend(tasks)
    return found


def _since_ns(tasks: list[Task]) -> int:
    """The time of the first task: clients need one, and managers don't know when an image was
    made."""
    return min(task.created_ns for task in tasks)


def _names(image: str) -> dict[str, Any]:
    if not registry_of(image):
        # A task without a container may call its program anything.
        return {"Id": image_id(image), "RepoTags": [image], "RepoDigests": []}
    name = parse_image(image)
    repository = replace(name, tag="", digest="").familiar
    return {
        "Id": image_id(image),
        "RepoTags": [f"{repository}:{name.tag}"] if name.tag else [],
        "RepoDigests": [f"{repository}@{name.digest}"] if name.digest else [],
    }


def _spellings(image: str) -> tuple[str, ...]:
    """All names by which clients may ask for an image."""
    names = _names(image)
    short = [each.removesuffix(f":{DEFAULT_TAG}") for each in names["RepoTags"]]
    whole = [parse_image(image).text] if registry_of(image) else []
    return (image, *names["RepoTags"], *names["RepoDigests"], *whole, *short)
