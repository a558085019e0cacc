"""Adds Skep's runtime to dockerd's configuration file, and reads the file's DNS settings."""

from __future__ import annotations

import itertools
import json
from collections.abc import Sequence
from typing import Any, NamedTuple

from skep.errors import Rejected

RUNTIME = "skep"


def with_runtime(text: str, program: str) -> str | None:
    """Return daemon.json with `program` registered as the runtime, or None if it already is.

    Raises Rejected if the file is invalid.
    """
    try:
        config = json.loads(text) if text.strip() else {}
    except ValueError as error:
        raise Rejected(f"invalid JSON: {error}") from None
    runtimes = config.get("runtimes", {}) if isinstance(config, dict) else None
    if not isinstance(runtimes, dict):
        raise Rejected('the top-level value and "runtimes" must be JSON objects')
    entry: dict[str, Any] = {"path": program}
    if runtimes.get(RUNTIME) == entry:
        return None
    config["runtimes"] = {**runtimes, RUNTIME: entry}
    return json.dumps(config, indent=2, ensure_ascii=False) + "\n"


class DnsDefaults(NamedTuple):
    """The engine's DNS settings for containers that have none."""

    servers: tuple[str, ...] = ()
    options: tuple[str, ...] = ()


def find_flag(arguments: Sequence[str], flag: str) -> list[str]:
    """Return the values of a flag, written as "--flag VALUE" or "--flag=VALUE"."""
    values = [value for name, value in itertools.pairwise(arguments) if name == flag]
    return values + [text.partition("=")[2] for text in arguments if text.startswith(f"{flag}=")]


def parse_dns_defaults(arguments: Sequence[str], text: str) -> DnsDefaults:
    """Return the DNS settings in dockerd's arguments and daemon.json, skipping invalid parts."""
    try:
        config = json.loads(text)
    except ValueError:
        config = None

    def read(flag: str, key: str) -> tuple[str, ...]:
        listed = config.get(key) if isinstance(config, dict) else None
        values = find_flag(arguments, flag) or (listed if isinstance(listed, list) else [])
        return tuple(value for value in values if isinstance(value, str))

    return DnsDefaults(read("--dns", "dns"), read("--dns-opt", "dns-opts"))
