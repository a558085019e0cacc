"""Tests that the reference page lists exactly the Prometheus metrics that the daemons define."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from tests.support.docs import PAGE_PATHS

ROOT = Path(__file__).parents[2]


def list_defined() -> set[str]:
    """Return the names that precede a help text. Some lack a prefix that is added at run time."""
    names = set()
    for package in ("skep", "manager", "worker", "netproxy"):
        for path in (ROOT / package).rglob("*.py"):
            source = path.read_text()
            if "prometheus_client" not in source:
                continue
            for node in ast.walk(ast.parse(source)):
                match getattr(node, "args" if isinstance(node, ast.Call) else "elts", ()):
                    case [ast.Constant(str(name)), ast.Constant(str(text)), *_] if re.fullmatch(
                        r"[a-z_]+", name
                    ) and text.endswith("."):
                        names.add(name)
    return names


def is_same(listed: str, defined: str) -> bool:
    if defined.startswith("skep_"):
        return listed == defined
    return bool(re.fullmatch(rf"skep_(netproxy|task|node|node_filesystem)_{defined}", listed))


@pytest.mark.slow
def test_page_lists_exactly_the_defined_metrics() -> None:
    page = PAGE_PATHS["prometheus-metrics.md"].read_text()
    listed = {name.removesuffix("_total") for name in re.findall(r"`(skep_\w+)`", page)}
    defined = list_defined()
    assert {name for name in defined if not any(is_same(other, name) for other in listed)} == set()
    assert {name for name in listed if not any(is_same(name, other) for other in defined)} == set()
