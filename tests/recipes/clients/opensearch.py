"""Writes to OpenSearch at the service's virtual IP, and records the colors of the cluster."""

from __future__ import annotations

import contextlib
import http.client
import json
from typing import Any

MEMBERS = ("search-1", "search-2", "search-3")
TIMEOUT_S = 5
# Each pair of members has both copies of some shard.
_INDEX = {"settings": {"number_of_shards": 6, "number_of_replicas": 1}}
_colors: set[str] = set()


class Client:
    """A connection to the service, or to one member."""

    def __init__(self, host: str = "search") -> None:
        self._connection = http.client.HTTPConnection(host, 9200, timeout=TIMEOUT_S)

    def write(self, number: int) -> None:
        if not _colors:
            self.call("PUT", "_template/numbers", {"index_patterns": ["numbers"], **_INDEX})
        _colors.add(self.call("GET", "_cluster/health")["status"])
        self.call("PUT", f"numbers/_doc/{number}", {})

    def read(self) -> list[int]:
        self.call("POST", "numbers/_refresh")
        response = self.call("GET", "numbers/_search?size=10000&allow_partial_search_results=false")
        return [int(hit["_id"]) for hit in response["hits"]["hits"]]

    def close(self) -> None:
        self._connection.close()

    def call(self, method: str, path: str, body: object = None) -> Any:
        """Call the API, and return the response."""
        text = None if body is None else json.dumps(body)
        self._connection.request(method, f"/{path}", text, {"Content-Type": "application/json"})
        response = self._connection.getresponse()
        content = response.read()
        if response.status >= http.HTTPStatus.BAD_REQUEST:
            raise ConnectionError(content)
        return json.loads(content)


def list_members() -> dict[str, list[str]]:
    """Return the nodes in each member's cluster, once it is green and can lose another node."""
    _call("search", "GET", "_cluster/health?wait_for_status=green&timeout=2s")
    return {
        host: [row["name"] for row in _call(host, "GET", "_cat/nodes?format=json")]
        for host in MEMBERS
    }


def find_leader() -> str:
    return str(_call("search", "GET", "_cat/cluster_manager?format=json")[0]["node"])


def pop_colors() -> list[str]:
    """Return the colors that the cluster has had since the last call."""
    colors = sorted(_colors)
    _colors.clear()
    return colors


def set_replicas(count: int) -> bool:
    """Change the number of replicas of each shard."""
    settings = {"number_of_replicas": count}
    return bool(_call("search", "PUT", "numbers/_settings", settings)["acknowledged"])


def _call(host: str, method: str, path: str, body: object = None) -> Any:
    with contextlib.closing(Client(host)) as client:
        return client.call(method, path, body)
