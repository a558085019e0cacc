"""Users' limits and usage, shared by the CLI and the web UI."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from skep.domain.options.values import size_text
from skep.domain.rows.users import ListUsersResponse, Quota, Usage, User, UserRole


def list_limits(user: User, usages: Mapping[str, Usage]) -> dict[str, Any]:
    """Return a user's limits and usage by resource name. Empty if no limit has applied."""
    if user.role is UserRole.ADMIN and user.id not in usages and user.quota == Quota():
        return {}
    usage = usages.get(user.id, Usage(user=user.id))
    return {
        name: {"limit": getattr(user.quota, name), "used": getattr(usage, name, None)}
        for name in user.quota.__struct_fields__
    }


def index_usages(response: ListUsersResponse) -> dict[str, Usage]:
    """Return the usage of each user that has any, by user name."""
    return {usage.user: usage for usage in response.usages}


def format_quota(quota: dict[str, Any]) -> str:
    """Format a quota, such as "12/5000 tasks, 3/1000 objects, 1.2M/64M data, 100 streams"."""
    parts = []
    for name, values in quota.items():
        is_size = name.endswith("_bytes")
        numbers = [values["used"], values["limit"]]
        texts = [
            _size(number) if is_size else str(number) for number in numbers if number is not None
        ]
        parts.append(f"{'/'.join(texts)} {name.removesuffix('_bytes')}")
    return ", ".join(parts) or "-"


def _size(size: int) -> str:
    """Format a size, rounded down to whole KiB if it is at least 1 KiB."""
    return size_text(size if size < 1024 else size // 1024 * 1024)


def list_ports(user: User) -> list[str]:
    """Return the port ranges that a user may publish, apart from reserved ports."""
    if user.role is UserRole.ADMIN:
        return ["1-65535"]
    return user.ports.split(",") if user.role is UserRole.DEPLOYER and user.ports else []
