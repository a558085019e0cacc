"""Escapes braces in the container settings that are not templates.

Swarm expands templates only in a container's environment, hostname and mount sources, so
`{{.Names}}` in a command, label or health check is meant for another tool. Specs make no such
distinction, so these braces must be escaped.
"""

from __future__ import annotations

import re

from skep.domain.options.templates import map_strings
from skep.domain.spec.service import RunSpec

_BRACES = "{{"
_BRACES_AS_TEMPLATE = '{{"{{"}}'


_PLAIN = (
    *("command", "args", "health.test", "ready.test", "leader.test", "working_dir"),
    *("container.labels", "container.extra_hosts"),
    *("pre_start", "post_start", "pre_stop"),
)
# A hook's environment supports templates, like the service's.
_HOOK_ENV_PATH = re.compile(r"[a-z_]+\[[0-9]+\]\.env\.")


def escape_braces(run: RunSpec) -> RunSpec:
    """Return the spec with braces escaped in the settings that are not templates."""
    return _replaced(run, _BRACES, _BRACES_AS_TEMPLATE)


def unescape_braces(run: RunSpec) -> tuple[RunSpec, bool]:
    """Reverse `escape_braces`, and return the spec and whether it contains real templates.

    A spec with real templates in these settings is returned unchanged.
    """
    unescaped = _replaced(run, _BRACES_AS_TEMPLATE, _BRACES)
    has_templates = escape_braces(unescaped) != run
    return (run if has_templates else unescaped), has_templates


def _replaced(run: RunSpec, old: str, new: str) -> RunSpec:
    def change(text: str, path: str) -> str:
        return text if _HOOK_ENV_PATH.match(path) else text.replace(old, new)

    return map_strings(run, change, _PLAIN)
