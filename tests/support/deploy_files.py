"""Reads the systemd units and the Grafana dashboard in deploy/."""

from __future__ import annotations

import configparser
import json
from typing import Any

from tests.support.sources import ROOT

DEPLOY = ROOT / "deploy"
UNITS_DIR = DEPLOY / "systemd"


def dashboard() -> Any:
    return json.loads((DEPLOY / "grafana/skep.json").read_text())


def read_unit(name: str, kind: str = "service") -> configparser.ConfigParser:
    # Not strict, because SystemCallFilter can appear on several lines.
    parser = configparser.ConfigParser(interpolation=None, strict=False)
    parser.optionxform = str  # type: ignore[assignment, method-assign]
    parser.read_string((UNITS_DIR / f"{name}.{kind}").read_text())
    return parser
