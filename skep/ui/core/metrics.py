"""Derives the current resource usage of nodes and services from the manager's time series."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterable

from skep.domain.messages.history import VIRTUAL_IP_SERIES, Series
from skep.domain.rows.nodes import Node
from skep.ui.core.viewmodels import NodeUsageModel, ServiceUsageModel


class Usage:
    """The latest sample of each node and service series.

    Args:
        nodes: Series of all nodes.
        services: Series of all services.
        ports: Series of all ports, named "SERVICE:PORT". Only published ports are counted.
    """

    def __init__(
        self,
        nodes: Iterable[Series] = (),
        services: Iterable[Series] = (),
        ports: Iterable[Series] = (),
    ) -> None:
        self._nodes: defaultdict[str, dict[str, float]] = defaultdict(dict)
        self._services: defaultdict[str, dict[str, float]] = defaultdict(dict)
        for series in nodes:
            _add_latest(self._nodes[series.name], series)
        for series in services:
            _add_latest(self._services[series.name], series)
        for series in ports:
            service_name, _, port = series.name.partition(":")
            if port != VIRTUAL_IP_SERIES:
                _add_latest(self._services[service_name], series)

    def for_node(self, node: Node) -> NodeUsageModel | None:
        """Return a node's usage, or None if it has no recent samples."""
        values = self._nodes.get(node.name)
        if not values:
            return None
        return NodeUsageModel(
            id=f"{node.id}/usage",
            cpu=round(values.get("cpu", 0), 1),
            memory=_round_size(values.get("memory", 0)),
            disk_used=_round_size(values.get("disk", 0)),
        )

    def for_service(self, service_id: str, name: str) -> ServiceUsageModel | None:
        """Return a service's usage across all nodes, or None if it has no recent samples."""
        values = self._services.get(name)
        if not values:
            return None
        return ServiceUsageModel(
            id=f"{service_id}/usage",
            connections=round(values.get("connections", 0), 1),
            errors=round(values.get("refused", 0), 1),
            cpu=round(values.get("cpu", 0), 2),
            memory=_round_size(values.get("memory", 0)),
        )


def _add_latest(totals: dict[str, float], series: Series) -> None:
    """Add the latest sample of a series, if it has one, to the total for its measure."""
    latest = next((point for point in reversed(series.points) if math.isfinite(point)), None)
    if latest is not None:
        totals[series.measure] = totals.get(series.measure, 0) + latest


def _round_size(size: float) -> int:
    """Round a size down by up to about 1%, so that small changes are not sent to browsers."""
    step = 1 << max(0, int(size).bit_length() - 7)
    return int(size) // step * step
