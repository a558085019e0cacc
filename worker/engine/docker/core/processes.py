"""Validates the ps options passed to `docker top`.

The engine runs ps as root on the node and selects the container's rows by the PID column. That
column must therefore hold the real PID in every row: it may appear only once, and only after
single-word columns. No column may show environment variables, which can contain secrets.
"""

from __future__ import annotations

import re

DEFAULT_PS_ARGS = "-ef"
_COLUMNS = (
    "args|cmd|comm|command|cputime|etime|etimes|group|gid|lstart|ni|nlwp|pcpu|pgid|pmem|ppid|pri"
    "|psr|rss|s|sid|start|stat|state|stime|time|tty|uid|user|vsz|wchan|%cpu|%mem"
)
_ALLOWED = re.compile(
    r"-[AFLdefjlwy]+|[ajluvwx]+"
    rf"|(-[Ae]+ )?(-[Aew]*|[awx]*)o ?pid(,({_COLUMNS}))*"
)


def validate_ps_args(options: str) -> str:
    """Return an error message if the ps options are not allowed, or "" if they are."""
    if _ALLOWED.fullmatch(options):
        return ""
    return (
        f"ps_args: {options[:80]!r} is not allowed; use options such as 'aux' or '-ef', or a "
        "column list that starts with the PID, such as '-o pid,user,args'"
    )
