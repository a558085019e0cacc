"""Parses the top-level `volumes:` section."""

from __future__ import annotations

import functools
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from skep.domain.base import Pairs
from skep.domain.options.items import VOLUME_NAME
from skep.domain.spec.storage import Mount, MountKind
from skep.stackfile import keys
from skep.stackfile.networks import is_null_or_empty, read_external
from skep.stackfile.reader import Cursor, Fields


class ParsedVolume(NamedTuple):
    """A volume's full name and the settings that nodes use to create it."""

    name: str
    cursor: Cursor
    driver: str = ""
    driver_options: Pairs = ()
    labels: Pairs = ()
    is_movable: bool = False
    is_external: bool = False
    has_default_name: bool = True


@dataclass(frozen=True)
class Volumes:
    """The volumes available to a stack's services, by their key in the file."""

    stack_name: str
    by_key: Mapping[str, ParsedVolume]

    def build_mount(self, cursor: Cursor, key: str, target: str) -> Mount:
        """Return a mount of the volume with this key at `target`."""
        volume = self.by_key.get(key)
        if volume is None:
            hint = keys.did_you_mean(key, self.by_key) or (
                f"; add it there, or use './{key}' to mount a directory"
            )
            cursor.add_deploy_error(
                f"volume '{key[:60]}' is not defined in the top-level 'volumes:' section{hint}"
            )
            volume = ParsedVolume(f"{self.stack_name}_{key}", cursor)
        return Mount(
            kind=MountKind.VOLUME,
            target=target,
            source=volume.name,
            driver=volume.driver,
            driver_options=volume.driver_options,
            labels=volume.labels,
            is_movable=volume.is_movable,
        )

    def locations(self) -> dict[tuple[str, str], str]:
        """Return the location of each non-external volume, for `ParsedStack.locations`."""
        owned = (volume for volume in self.by_key.values() if not volume.is_external)
        return {("volume", volume.name): volume.cursor.location() for volume in owned}

    def select_external(self, used: Iterable[str]) -> tuple[str, ...]:
        """Return the names of the external volumes among `used`."""
        external = {volume.name for volume in self.by_key.values() if volume.is_external}
        return tuple(sorted(external.intersection(used)))

    def warn_unused(self, used: Iterable[str]) -> None:
        """Warn about volumes that no service uses."""
        names = set(used)
        for volume in self.by_key.values():
            if volume.name not in names:
                volume.cursor.note("this volume is not used by any service and will not be created")


def read_volumes(cursor: Cursor | None, stack_name: str) -> Volumes:
    """Read the top-level `volumes` section, recording any errors."""
    volumes: dict[str, ParsedVolume] = {}
    for key, value in cursor.attempt_list(Cursor.entries) if cursor else []:
        key_cursor = Cursor(key, value.path, value.source, value.engine)
        default = ParsedVolume(f"{stack_name}_{key.text}", key_cursor)
        read = functools.partial(_volume, default, key.text)
        volume = default if is_null_or_empty(value) else value.attempt(read, default)
        key_cursor.attempt(functools.partial(_check_name, volume.name), None)
        volumes[key.text] = volume
    return Volumes(stack_name, volumes)


def _volume(default: ParsedVolume, key: str, cursor: Cursor) -> ParsedVolume:
    fields = cursor.fields(keys.VOLUME)
    is_external, old_name = fields.read("external", read_external, (False, ""))
    name = fields.read("name", Cursor.text, old_name)
    is_movable = fields.read("x-movable", Cursor.boolean, False)
    if is_external:
        _reject_external_conflicts(fields)
        return ParsedVolume(
            name or key,
            default.cursor,
            is_movable=is_movable,
            is_external=True,
            has_default_name=False,
        )
    driver = fields.read("driver", Cursor.text, "").strip()
    options: Pairs = fields.read("driver_opts", Cursor.labels, ())
    if driver in ("", "default", "local") and _find_relative_device(options):
        fields["driver_opts"].add_deploy_error(
            "the device is not an absolute path on a node; mount the path directly in the services "
            "instead, as in './data:/data'"
        )
    return ParsedVolume(
        name or default.name,
        default.cursor,
        driver="" if driver in ("default", "local") else driver,
        driver_options=options,
        labels=fields.read("labels", Cursor.labels, ()),
        is_movable=is_movable,
        has_default_name=not name,
    )


def _find_relative_device(options: Pairs) -> str:
    """Return the device of a volume with `o: bind` if it is a relative path, or ""."""
    device, flags = (dict(options).get(name, "") for name in ("device", "o"))
    is_bind = not {"bind", "rbind"}.isdisjoint(flag.strip() for flag in flags.split(","))
    return device if is_bind and not device.startswith(("/", "{{")) else ""


def _reject_external_conflicts(fields: Fields) -> None:
    """Record an error for each key that an external volume cannot have, as Docker does."""
    for key, cursor in fields.by_key.items():
        if key not in ("external", "name", "x-movable") and not is_null_or_empty(cursor):
            cursor.source.problems.add(
                cursor.error(
                    f"'{key}' cannot be set on an external volume, which already exists; remove "
                    "this key or 'external'"
                )
            )


def _check_name(name: str, cursor: Cursor) -> None:
    # Templates are expanded on the node.
    if "{{" not in name and not VOLUME_NAME.fullmatch(name):
        raise cursor.error(
            f"invalid volume name '{name[:80]}': use letters, digits, '_', '.' and '-'"
        )
