"""Redacts API responses and log lines. Text is removed unless it is allowed here."""

from __future__ import annotations

import enum
import re
from collections.abc import Iterator

from skep.domain.base import Struct
from skep.domain.options.constraints import ENGINE_LABELS
from skep.domain.options.option import defaults
from skep.support.phrases import REDACTED, Phrases


def _words(text: str) -> frozenset[str]:
    return frozenset(text.split())


_NAMES = _words("id name service_name node_name address control_address raft_address")
# A field is identified by its name, or by "Type.name" if the name alone could mean something else.
_PUBLIC_FIELDS = _NAMES | _words(
    """namespace stack stacks service services nodes slots volume volumes network managers owner
    author cluster_id leader_id node_id pinned_node_id service_id stack_id network_id task_id
    volume_id series_id container_id release os arch engine engines default_engine plane driver
    address_pools initial_routes subnet extra_subnets gateway ingress_address host_ip aliases
    storage_role constraints preferences stop_signal network_mode cap_add cap_drop log_driver
    cron zone schedule timezone destination preserve_replicas removed failed waiting unresponsive
    NodeDescription.hostname Mount.source Mount.target Mount.subpath
    FileReference.target AnonymousMount.target HostPath.path HttpRoute.host Dependency.on
    RunSpec.image RunSpec.user Image.tag AuditEntry.caller AuditEntry.call VolumeLock.activity"""
)
_MAPS_WITH_PUBLIC_KEYS = _words("env labels driver_options log_options")
_FREE_TEXT = _words(
    """message error check_error reason failure problem problems text note refusal subject
    differences disk_problem disk_warning image_problem budget_wait cleanup_error warnings"""
)

_LOG_KEYS = _words(
    """action actor address again_in_s applied apply attached bytes call child connections container
    containers count disk entries errors exec exit failures format freed from heartbeats identity
    index interface job kind level listener lost_lines manager managers netproxy node nodes number
    peer pid plane port raft ready role series service services size slot stack state status
    supervisor task tasks term to trigger update version volume worker control dns relay_worker
    stream leader is_leader"""
)
_HEADER = re.compile(r"(?:at=[0-9T:.+Z-]+ )?(level=[A-Z]+ from=(?:skep[\w.]*|__main__|asyncio) )?")
_FRAME = re.compile(r' +File "[\w./+-]+\.py", line \d+,? in [\w<>.]+')
_IDENTIFIER = re.compile(r"[\w.,:/\[\]-]{0,200}")
_LOG_FIELD = re.compile(r"(?:^| )([a-z_]+)=")


def list_names(value: object) -> Iterator[str]:
    """Yield the names, IDs and addresses of the objects in a response."""
    if isinstance(value, tuple):
        for item in value:
            yield from list_names(item)
    elif isinstance(value, Struct):
        for field in value.__struct_fields__:
            item = getattr(value, field)
            if field in _NAMES and item and isinstance(item, str):
                yield item
            yield from list_names(item)


def redact(value: object, phrases: Phrases, field: str = "", owner: str = "") -> object:
    """Convert a response to JSON values. `value` is the field `field` of the type `owner`."""
    if isinstance(value, Struct):
        unset = defaults(type(value))
        items = ((name, getattr(value, name)) for name in value.__struct_fields__)
        return {
            name: redact(item, phrases, name, type(value).__name__)
            for name, item in items
            if isinstance(item, enum.Enum | int) or item != unset.get(name)
        }
    if isinstance(value, tuple):
        if field in _MAPS_WITH_PUBLIC_KEYS:
            return {pair[0]: REDACTED for pair in value}
        if (owner, field) == ("NodeDescription", "attributes"):
            return {key: REDACTED if key.startswith(ENGINE_LABELS) else text for key, text in value}
        return [redact(item, phrases, field, owner) for item in value]
    if isinstance(value, str):
        if field in _PUBLIC_FIELDS or f"{owner}.{field}" in _PUBLIC_FIELDS:
            # A digest grants access to an image in an engine's cache.
            return value.partition("@sha256:")[0]
        return phrases.scrub(value) if field in _FREE_TEXT else REDACTED
    return value if value is None or isinstance(value, enum.Enum | int | float) else REDACTED


def redact_log_line(line: str, phrases: Phrases) -> str:
    """Keep a line's leading fields and stack frames, and treat the rest as free text."""
    header = _HEADER.match(line)
    assert header is not None
    message = line[header.end() :]
    if not header[1]:
        return header[0] + (message if _FRAME.fullmatch(message) else phrases.scrub(message))
    event, *fields = _LOG_FIELD.split(message)
    if not phrases.is_literal(event):
        return header[0] + phrases.scrub(message)
    result = [event]
    pairs = list(zip(fields[::2], fields[1::2], strict=True))
    for index, (key, text) in enumerate(pairs):
        value, _, event = text.partition(" ")
        if not (key in _LOG_KEYS and _IDENTIFIER.fullmatch(value) and phrases.is_literal(event)):
            # Free text is not delimited, so anything that looks like a field may be part of it.
            rest = " ".join((text, *map("=".join, pairs[index + 1 :])))
            result.append(f"{key}={phrases.scrub(rest)}")
            break
        result.append(f"{key}={text}")
    return header[0] + " ".join(filter(None, result))
