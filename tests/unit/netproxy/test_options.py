"""Tests for the netproxy's configuration."""

from __future__ import annotations

import json
from pathlib import Path

from skep.netproxy.adapters.options import parse_options


def test_files_of_earlier_releases_are_read(tmp_path: Path) -> None:
    """They contain the address of a port that no longer exists."""
    file = tmp_path / "netproxy.json"
    keys = ("node-id", "cluster-id", "state-dir", "identity")
    config = dict.fromkeys(keys, "x") | {"address": "127.32.0.4", "managers": ["127.32.0.1:7410"]}
    file.write_text(json.dumps(config | {"mesh": "127.32.0.4:7412"}))
    assert parse_options(["--config", str(file)]).loopback == (32, 4)
