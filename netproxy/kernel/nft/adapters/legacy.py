"""Detects iptables-legacy rules, which nftables cannot list."""

from __future__ import annotations

from pathlib import Path

_LEGACY_TABLES = Path("/proc/thread-self/net/ip_tables_names")


def has_legacy_rules() -> bool:
    """Return whether iptables-legacy is in use in the calling thread's namespace."""
    return _LEGACY_TABLES.exists() and bool(_LEGACY_TABLES.read_text().strip())
