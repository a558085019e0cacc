"""Test harness for a node's BPF virtual IPs that changes one entry at a time."""

from __future__ import annotations

import secrets
from collections.abc import Mapping
from typing import Any

from skep.netproxy.core.stats import VipStats
from skep.netproxy.kernel.bpf.adapters import cgroup
from skep.netproxy.kernel.vips.adapters import bpf_vips
from skep.netproxy.kernel.vips.adapters.bpf_vips import BpfVips
from skep.netproxy.kernel.vips.core.programs import ATTACH_TYPES
from skep.netproxy.kernel.vips.core.scopes import Backends, Networks, TaskScope, VipKey


def node_name() -> str:
    return f"skt-{secrets.token_hex(4)}"


class BpfNode:
    """One netproxy's view of the node. It resumes from the state left by the previous netproxy."""

    def __init__(self, node: str, **options: Any) -> None:
        self.node = node
        self.mode = BpfVips(node, **options)
        self.cgroup = self.mode.directory
        self._services, self._scopes = dict(self.mode.backends()), self.mode.scopes()

    def apply(self, services: Backends, scopes: Mapping[int, Networks]) -> tuple[str, ...]:
        """Apply exactly these services and scopes, and return any problems."""
        tasks = {
            str(cookie): TaskScope("", cookie, networks) for cookie, networks in scopes.items()
        }
        problems = self.mode.apply(dict(services), tasks, is_all=True)
        if not problems:
            self._services, self._scopes = dict(services), dict(scopes)
        return problems

    def set_service(self, number: int, vip: str, backends: tuple[str, ...]) -> None:
        problems = self.apply({**self._services, (number, vip): backends}, self._scopes)
        assert problems == (), problems

    def drop_service(self, number: int, vip: str) -> None:
        remaining = {
            key: backends for key, backends in self._services.items() if key != (number, vip)
        }
        assert self.apply(remaining, self._scopes) == ()

    def set_scope(self, cookie: int, networks: Networks) -> tuple[str, ...]:
        return self.apply(self._services, {**self._scopes, cookie: networks})

    def drop_scope(self, cookie: int) -> None:
        remaining = {
            other_cookie: networks
            for other_cookie, networks in self._scopes.items()
            if other_cookie != cookie
        }
        assert self.apply(self._services, remaining) == ()

    def counters(self) -> Mapping[VipKey, VipStats]:
        return self.mode.counters().connects

    def programs(self) -> list[str]:
        return cgroup.program_names(self.cgroup, ATTACH_TYPES.values())

    def close(self) -> None:
        self.mode.close()

    def clean(self) -> None:
        self.close()
        bpf_vips.remove(self.node)
