"""Detaches the BPF programs with which Skep 0.4.0 rewrote the HTTP responses of tasks.

They were never pinned, so the kernel frees them and their maps with the last filter. They never
changed a packet's length, so open connections do not depend on them. Only an upgrade from 0.4.0
needs this module.
"""

from __future__ import annotations

import logging
import socket

from skep.netproxy.kernel.bpf.adapters.classifier import Direction, remove_filter
from skep.netproxy.kernel.links.adapters.node_config import NodeConfig
from skep.netproxy.linux.netlink import Netlink
from skep.netproxy.linux.netns import is_namespace, run_inside

log = logging.getLogger(__name__)

_PRIORITIES = {Direction.OUT: 0x5CE4, Direction.IN: 0x5CE6}


def detach_http_programs(config: NodeConfig) -> None:
    """Detach the programs from all of a node's tasks. Blocks, and logs any failures."""
    for task_id in config.task_ids():
        try:
            if is_namespace(path := config.tasks / task_id):
                run_inside(path, _detach)
        except OSError as error:
            log.warning("task=%s http-programs=unchanged why=%r", task_id, str(error))


def _detach() -> None:
    with Netlink() as netlink:
        for index, _ in socket.if_nameindex():
            for direction, priority in _PRIORITIES.items():
                remove_filter(netlink, index, direction, priority)
