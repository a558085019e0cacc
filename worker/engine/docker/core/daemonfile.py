"""Adds Skep's runtime to dockerd's configuration file."""

from __future__ import annotations

import json
from typing import Any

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
