"""Every field and key of a stack is classified by its effect outside a preview."""

from __future__ import annotations

import typing
from collections.abc import Iterator

from skep.domain.base import Struct
from skep.domain.options.previews import CHECKED, CONTAINED, OPT_IN
from skep.domain.options.service import SERVICE
from skep.domain.spec.service import StackSpec
from skep.domain.spec.storage import ConfigSpec, SecretSpec
from skep.stackfile import keys
from skep.stackfile.preview import BUILD_OUTPUTS

CLASSIFIED = (*CONTAINED, *CHECKED, *OPT_IN)


def find_struct(annotation: object) -> type[Struct] | None:
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        return annotation
    return next(filter(None, map(find_struct, typing.get_args(annotation))), None)


def list_fields(struct: type[Struct], prefix: str = "") -> Iterator[str]:
    annotations = typing.get_type_hints(struct)
    for name in struct.__struct_fields__:
        if nested := find_struct(annotations[name]):
            yield from list_fields(nested, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}"


def matches(path: str, field: str) -> bool:
    return path == field or (path.endswith(".*") and field.startswith(path.removesuffix("*")))


FIELDS = (
    *list_fields(StackSpec),
    *list_fields(ConfigSpec, "configs."),
    *list_fields(SecretSpec, "secrets."),
)


def test_every_field_is_classified_exactly_once() -> None:
    wrong = [field for field in FIELDS if sum(matches(path, field) for path in CLASSIFIED) != 1]
    assert wrong == [], "classify these fields in skep/domain/options/previews.py"


def test_every_classified_field_exists() -> None:
    assert [path for path in CLASSIFIED if not any(matches(path, name) for name in FIELDS)] == []


def test_an_admin_only_option_is_not_classified_as_contained() -> None:
    for option in SERVICE:
        if option.reserved is None:
            assert {f"services.{option.field}", f"services.{option.field}.*"} & OPT_IN, option.field


def test_every_build_key_is_classified() -> None:
    """Build keys are not part of the spec. These affect only the image that is built."""
    contained = """context dockerfile dockerfile_inline entitlements args ssh labels cache_from
    no_cache additional_contexts network provenance sbom pull target shm_size extra_hosts isolation
    no_cache_filter privileged secrets ulimits platforms"""
    assert keys.BUILD.supported - set(contained.split()) == BUILD_OUTPUTS
