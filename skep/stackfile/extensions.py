"""Tells the `x-` keys of other tools from Skep's keys that are misspelled or misplaced.

Compose ignores unknown `x-` keys, but ignoring one of Skep's would silently drop a setting, such as
a backup schedule. The top level is more lenient, because files keep their YAML anchors there, under
any name.
"""

from __future__ import annotations

from skep.domain.spec.service import ENGINES
from skep.stackfile import keys, nodes

_HOMES = {
    **dict.fromkeys(keys.TOP.extensions, "the top level of the file"),
    **dict.fromkeys(keys.SERVICE.extensions, "the service or job itself"),
    **dict.fromkeys(keys.SCHEDULE.extensions, "an entry of triggers.schedule"),
    **dict.fromkeys(keys.HEALTHCHECK.extensions, "healthcheck"),
    **dict.fromkeys(keys.SECTIONS["deploy.update_config"].extensions, "deploy.update_config"),
    **dict.fromkeys(keys.SECTIONS["deploy.placement"].extensions, "deploy.placement"),
    **dict.fromkeys(keys.VOLUME.extensions, "a volume or a mount"),
    **dict.fromkeys(keys.SECRET.extensions, "a secret in the top-level 'secrets' section"),
    **dict.fromkeys(("x-balance", "x-proxy-protocol"), "a port in the long syntax"),
}


def find_problem(key: str, value: nodes.Node, section: keys.Section) -> str:
    """Return the error for an `x-` key that a section does not read, or "" to ignore the key."""
    is_top = section is keys.TOP
    if key in _HOMES and not is_top:
        return f"'{key}' has no effect in {section.name}; move it to {_HOMES[key]}"
    # The shared prefix would make short names, such as x-caddy and x-ready, look similar.
    candidates = [name.removeprefix("x-") for name in section.extensions]
    name = keys.closest(key.removeprefix("x-"), candidates)
    meant = f"x-{name}"
    if not name or (is_top and not _could_be_setting(meant, value)):
        return ""
    return f"unknown key '{key[:60]}' in {section.name}; did you mean '{meant}'?"


def _could_be_setting(key: str, value: nodes.Node) -> bool:
    """Return whether a top-level value has the form that `key` takes, unlike a typical anchor."""
    if key == "x-previews":
        entries = value.entries if isinstance(value, nodes.Mapping) else ()
        return any(name.text in keys.PREVIEWS.supported for name, _ in entries)
    return isinstance(value, nodes.Scalar) and (key != "x-engine" or value.text in ENGINES)
