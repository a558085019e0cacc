"""Writes to etcd through its JSON gateway, at the service's virtual IP."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
from typing import Any

MEMBERS = ("etcd-1", "etcd-2", "etcd-3")
TIMEOUT_S = 2


class Client:
    """A connection to the service, or to one member."""

    def __init__(self, host: str = "etcd") -> None:
        self._connection = http.client.HTTPConnection(host, 2379, timeout=TIMEOUT_S)

    def write(self, number: int) -> None:
        self.post("kv/put", key=_encode(f"n/{number}"), value=_encode(str(number)))

    def read(self) -> list[int]:
        pairs = self.post("kv/range", key=_encode("n/"), range_end=_encode("n0")).get("kvs", [])
        return [int(base64.b64decode(pair["value"])) for pair in pairs]

    def close(self) -> None:
        self._connection.close()

    def post(self, path: str, **body: object) -> Any:
        """Call the API, and return the response."""
        self._connection.request("POST", f"/v3/{path}", json.dumps(body))
        response = self._connection.getresponse()
        text = response.read()
        if response.status != http.HTTPStatus.OK:
            raise ConnectionError(text)
        return json.loads(text)


def list_members() -> dict[str, list[str]]:
    """Return each member's list of members. A linearizable read requires a quorum."""
    return {host: list(_get_names(host).values()) for host in MEMBERS}


def find_leader() -> str:
    with contextlib.closing(Client()) as client:
        return _get_names("etcd")[client.post("maintenance/status")["leader"]]


def _get_names(host: str) -> dict[str, str]:
    with contextlib.closing(Client(host)) as client:
        members = client.post("cluster/member/list", linearizable=True)["members"]
    return {member["ID"]: member["name"] for member in members}


def _encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()
