"""Sends the same requests to two Docker API servers and compares their responses.

A difference is identified by a call, such as "GET /services/{}", and a location in the response,
such as "Spec.Mode", or "Spec.Mode missing" if one server omits the field. List elements are
compared like single objects, so both use the same locations.
"""

from __future__ import annotations

import json
import re
import urllib.parse
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from tests.clients.servers import Server
from tests.support.dockerd import UnixConnection
from tests.support.local_cluster import eventually
from tests.swarm.bodies import TASKS_OF_WEB

SETTLED_S = 60.0
LATEST_API_MINOR = 51
# Second path segments that are actions rather than object names.
_ACTIONS = frozenset(("create", "json", "prune", "df", "update", "unlockkey"))
# Networks that the engine creates itself.
_ENGINE_NETWORKS = frozenset(("bridge", "docker_gwbridge", "host", "none"))
ABSENT = "nothing"
_MAX_SHOWN_CHARACTERS = 160
# Values that vary between runs and between servers.
_CHANGING = (
    (re.compile(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d(\.\d+)?(Z|[+-]\d\d:\d\d)"), "<time>"),
    (re.compile(r"-+BEGIN CERTIFICATE.*", re.DOTALL), "<certificate>"),
    (re.compile(r"(SWMTKN|SKEP|SWMKEY)-1-[\w-]+"), "<token>"),
    (re.compile(r"\b([0-9a-f]{12}|[0-9a-f]{64})\b"), "<id>"),
    (re.compile(r"\b[0-9a-z]{25}\b"), "<id>"),
    (re.compile(r"\b\d+\.\d+\.\d+\.\d+(/\d+)?\b"), "<address>"),
)
_CHANGING_KEYS = frozenset(
    ("Index", "PID", "Pid", "Created", "Size", "CertIssuerSubject", "CertIssuerPublicKey")
)


class Response(NamedTuple):
    """One server's response. `body` is parsed if it is JSON."""

    status: int
    content_type: str
    body: Any


class Difference(NamedTuple):
    """The values of two responses at a location where they differ, as text."""

    call: str
    location: str
    swarm: str
    skep: str

    @property
    def is_rejection(self) -> bool:
        """Whether Swarm accepted the request and Skep rejected it."""
        return re.match("status 2.. [45]", self.location) is not None

    def __str__(self) -> str:
        return f"{self.call}  {self.location}:  Swarm {self.swarm}  |  Skep {self.skep}"


@dataclass
class Side:
    """One server, with the values from its responses that later requests need."""

    server: Server
    saved: dict[str, Any] = field(default_factory=dict)

    def request(self, method: str, path: str, body: Any = None, query: str = "") -> Response:
        """Send a request. `{name}` in the path is replaced by the value saved under that name."""
        connection = UnixConnection(self.server.socket)
        sent = body(self.saved) if callable(body) else body
        data = b"" if sent is None else json.dumps(sent).encode()
        target = urllib.parse.quote(f"{path.format_map(self.saved)}{query}", safe="/?&=:")
        try:
            headers = {"Content-Type": "application/json"}
            # The API version is known after the first response.
            prefix = f"/v1.{self.saved['api']}" if "api" in self.saved else ""
            connection.request(method, f"{prefix}{target}", data, headers)
            response = connection.getresponse()
            text = response.read().decode(errors="replace")
        finally:
            connection.close()
        kind = response.headers.get("Content-Type", "").partition(";")[0]
        is_json = kind == "application/json" and text
        return Response(response.status, kind, json.loads(text) if is_json else text)

    def clear(self) -> None:
        """Remove everything that a test may have left, and wait until it is gone."""
        for item in self.request("GET", "/services").body:
            self.request("DELETE", f"/services/{item['ID']}")
        # Swarm removes a task's container some time after it has exited.
        what = f"{self.server.name} has no"
        eventually(self._has_no_containers, SETTLED_S, f"{what} containers")
        eventually(self._remove_objects, SETTLED_S, f"{what} configs, secrets, networks or volumes")

    def _has_no_containers(self) -> bool:
        return not self.request("GET", "/containers/json?all=1").body

    def _remove_objects(self) -> bool:
        """Request the removal of the objects that tasks use, and return whether there were none.

        Swarm rejects a removal until it has released the object, which no response shows.
        """
        paths = [
            f"/{kind}/{item['ID']}"
            for kind in ("configs", "secrets")
            for item in self.request("GET", f"/{kind}").body
        ]
        paths += [
            f"/networks/{item['Id']}"
            for item in self.request("GET", "/networks").body
            if not item["Ingress"] and item["Name"] not in _ENGINE_NETWORKS
        ]
        volumes = self.request("GET", "/volumes").body["Volumes"] or ()
        paths += [f"/volumes/{item['Name']}?force=1" for item in volumes]
        for path in paths:
            self.request("DELETE", path)
        return not paths


class ServerPair:
    """Sends the same requests to Swarm and Skep."""

    def __init__(self, swarm: Server, skep: Server) -> None:
        self.sides = Side(swarm), Side(skep)
        self.differences: dict[tuple[str, str], Difference] = {}
        versions = [side.request("GET", "/version").body for side in self.sides]
        api = min(int(version["ApiVersion"].partition(".")[2]) for version in versions)
        for side in self.sides:
            side.saved["api"] = api

    @property
    def is_older(self) -> bool:
        """Whether Swarm's API version is older than the version that Skep implements."""
        return bool(self.sides[0].saved["api"] < LATEST_API_MINOR)

    def request(
        self,
        method: str,
        path: str,
        body: Any = None,
        *,
        query: Mapping[str, Any] | None = None,
        **keep: str,
    ) -> None:
        """Send a request to both servers, and record the differences.

        `query` holds filters. `keep` maps names to the paths of response fields to save.
        """
        filters = {name: dict.fromkeys(values, True) for name, values in (query or {}).items()}
        query_string = f"?filters={json.dumps(filters)}" if filters else ""
        responses = [side.request(method, path, body, query_string) for side in self.sides]
        for side, response in zip(self.sides, responses, strict=True):
            for name, field_path in keep.items():
                assert response.status < 300, f"{side.server.name}: {method} {path}: {response}"
                side.saved[name] = _get_field(response.body, field_path)
        for difference in differences(f"{method} {pattern(path)}", *responses):
            self.differences.setdefault((difference.call, difference.location), difference)

    def wait_until(self, path: str, predicate: Callable[[Any], bool]) -> None:
        """Wait until both servers' responses satisfy a predicate."""
        for side in self.sides:
            seen: list[Any] = []

            def poll(side: Side = side, seen: list[Any] = seen) -> bool:
                seen[:] = [side.request("GET", path).body]
                return predicate(seen[0])

            try:
                eventually(poll, SETTLED_S, path)
            except AssertionError as error:
                error.add_note(f"{side.server.name}: {json.dumps(seen)}")
                raise

    def wait_for_tasks(self, state: str, count: int) -> None:
        """Wait until the service "web" has exactly `count` tasks, all in this state."""

        def has_expected_states(tasks: Any) -> bool:
            return [task["Status"]["State"] for task in tasks] == [state] * count

        self.wait_until(TASKS_OF_WEB, has_expected_states)


def _get_field(body: Any, path: str) -> Any:
    for name in path.split(".") if path else ():
        body = body[name]
    return body


def pattern(path: str) -> str:
    """Return a path without its query, and with `{}` in place of the object name."""
    kind, *rest = path.partition("?")[0].strip("/").split("/")
    if kind in ("images", "distribution") and len(rest) > 1:
        rest = ["", rest[-1]]
    if rest and rest[0] not in _ACTIONS:
        rest[0] = "{}"
    return f"/{'/'.join((kind, *rest))}"


def differences(call: str, swarm: Response, skep: Response) -> Iterator[Difference]:
    """Yield every difference between two responses."""
    if swarm.status != skep.status:
        location = f"status {swarm.status} {skep.status}"
        yield Difference(call, location, _short(swarm.body), _short(skep.body))
    elif swarm.content_type != skep.content_type:
        yield Difference(call, "Content-Type", swarm.content_type, skep.content_type)
    else:
        for location, swarm_value, skep_value in _compare("", swarm.body, skep.body):
            yield Difference(call, location or "body", _short(swarm_value), _short(skep_value))


def _compare(location: str, swarm: Any, skep: Any) -> Iterator[tuple[str, Any, Any]]:
    if isinstance(swarm, dict) and isinstance(skep, dict):
        for key in {**swarm, **skep}:
            inner = f"{location}.{key}" if location else str(_normalize(key))
            swarm_value, skep_value = swarm.get(key, ABSENT), skep.get(key, ABSENT)
            if ABSENT in (swarm_value, skep_value):
                if not _is_empty(skep_value):
                    yield f"{inner} missing", swarm_value, skep_value
            elif key not in _CHANGING_KEYS or type(swarm_value) is not type(skep_value):
                yield from _compare(inner, swarm_value, skep_value)
    elif isinstance(swarm, list) and isinstance(skep, list):
        yield from _compare_lists(location, swarm, skep)
    elif swarm is None and _is_empty(skep):
        return
    elif isinstance(swarm, bool) is not isinstance(skep, bool) or _normalize(swarm) != _normalize(
        skep
    ):
        yield location, swarm, skep


def _compare_lists(
    location: str, swarm: list[Any], skep: list[Any]
) -> Iterator[tuple[str, Any, Any]]:
    """Compare list elements by name if the names are unique, and otherwise by position."""
    swarm_items, skep_items = ({_name(item): item for item in items} for items in (swarm, skep))
    if len(swarm_items) == len(swarm) and len(skep_items) == len(skep):
        for name in {**swarm_items, **skep_items}:
            if name in swarm_items and name in skep_items:
                yield from _compare(location, swarm_items[name], skep_items[name])
            else:
                yield (
                    f"{location}[{name}]",
                    swarm_items.get(name, ABSENT),
                    skep_items.get(name, ABSENT),
                )
    elif len(swarm) != len(skep):
        yield f"{location}[]", swarm, skep
    else:
        for pair in zip(swarm, skep, strict=True):
            yield from _compare(location, *pair)


def _is_empty(value: Any) -> bool:
    """Return whether an object or list is recursively empty.

    Swarm omits such values, and including them does not affect clients.
    """
    items = value.values() if isinstance(value, dict) else value
    return isinstance(value, dict | list) and all(map(_is_empty, items))


def _name(item: Any) -> str:
    if not isinstance(item, dict):
        return str(_normalize(item))
    spec = item.get("Spec") or {}
    network = item.get("Network") or {}
    name = item.get("Name") or spec.get("Name") or item.get("Slot") or network.get("Spec")
    return str(_normalize(name["Name"] if isinstance(name, dict) else name or ""))


def _normalize(value: Any) -> Any:
    if isinstance(value, str):
        for changing, placeholder in _CHANGING:
            value = changing.sub(placeholder, value)
    return value


def _short(value: Any) -> str:
    text = value if value is ABSENT else json.dumps(value)
    return text if len(text) < _MAX_SHOWN_CHARACTERS else f"{text[:_MAX_SHOWN_CHARACTERS]}..."
