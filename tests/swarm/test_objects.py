"""Compares cluster, node, network, volume, config and secret requests between Swarm and Skep."""

from __future__ import annotations

import base64

import pytest

from tests.swarm.bodies import STACK, TASKS_OF_WEB, service
from tests.swarm.comparison import ServerPair


def test_cluster(both: ServerPair) -> None:
    """Compare `docker info`, `docker version`, and the first requests that web UIs send."""
    for path in (
        *("/_ping", "/version", "/info", "/swarm", "/swarm/unlockkey", "/system/df"),
        *("/plugins", "/nonsense"),
    ):
        both.request("GET", path)
    both.request("HEAD", "/_ping")


def test_nodes(both: ServerPair) -> None:
    both.request("GET", "/info", node="Swarm.NodeID")
    both.request("GET", "/nodes/{node}", version="Version.Index", spec="Spec")
    both.request("GET", "/nodes", query={"role": ["manager"]})
    both.request("GET", "/nodes", query={"name": ["nope"]})
    both.request("GET", "/nodes/nope")
    update = "/nodes/{node}/update"
    both.request(
        "POST",
        f"{update}?version={{version}}",
        lambda saved: {**saved["spec"], "Labels": {"a": "b"}},
    )
    # The version is now outdated.
    both.request("POST", f"{update}?version={{version}}", lambda saved: saved["spec"])
    both.request("GET", "/nodes/{node}", version="Version.Index")
    both.request("POST", f"{update}?version={{version}}", lambda saved: saved["spec"])
    both.request("POST", update, lambda saved: saved["spec"])
    both.request("DELETE", "/nodes/{node}")
    both.request("DELETE", "/nodes/nope")


def test_networks(both: ServerPair) -> None:
    body = {
        **{"Name": "back", "Driver": "overlay", "Scope": "", "IPAM": None, "Internal": False},
        **{"Attachable": True, "Ingress": False, "ConfigOnly": False, "ConfigFrom": None},
        **{"Options": {}, "Labels": {STACK: "shop"}},
    }
    both.request("GET", "/networks")
    both.request("POST", "/networks/create", body, back="Id")
    both.request("POST", "/networks/create", body)
    for query in (
        *({"label": [f"{STACK}=shop"]}, {"scope": ["swarm"], "driver": ["overlay"]}),
        *({"name": ["host"]}, {"type": ["custom"]}, {"driver": ["null"]}, {"bogus": ["x"]}),
    ):
        both.request("GET", "/networks", query=query)
    for name in ("back", "{back}", "ingress", "host", "bridge", "none", "nope"):
        both.request("GET", f"/networks/{name}")
    ranges = {"Driver": "default", "Config": [{"Subnet": "10.70.0.0/24", "Gateway": "10.70.0.1"}]}
    both.request("POST", "/networks/create", {"Name": "own", "Driver": "overlay", "IPAM": ranges})
    both.request("GET", "/networks/own")
    both.request("POST", "/networks/create", {"Name": "local", "Driver": "bridge"})
    task = {"Networks": [{"Target": "back", "Aliases": ["db"]}]}
    both.request("POST", "/services/create", service(task=task))
    both.wait_for_tasks("running", 1)
    both.request("GET", TASKS_OF_WEB)
    both.request("GET", "/networks/back?verbose=true")
    both.request("DELETE", "/networks/back")
    both.request("DELETE", "/services/web")
    for name in ("back", "nope", "host"):
        both.request("DELETE", f"/networks/{name}")


def test_volumes(both: ServerPair) -> None:
    body = {"Name": "data", "Driver": "local", "DriverOpts": {}, "Labels": {STACK: "shop"}}
    both.request("GET", "/volumes")
    both.request("POST", "/volumes/create", body)
    both.request("POST", "/volumes/create", body)
    both.request("GET", "/volumes/data")
    both.request("GET", "/volumes/nope")
    for query in (
        *({"label": [f"{STACK}=shop"]}, {"name": ["dat"]}, {"dangling": ["true"]}),
        *({"driver": ["local"]}, {"driver": ["nope"]}, {"bogus": ["x"]}),
    ):
        both.request("GET", "/volumes", query=query)
    both.request("POST", "/volumes/create", {})
    both.request("POST", "/volumes/create", {"Name": "a b"})
    both.request("POST", "/volumes/create", {"Name": "plain"})
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m"}
    both.request("POST", "/volumes/create", {"Name": "small", "DriverOpts": options})
    both.request("GET", "/volumes/small")
    both.request("DELETE", "/volumes/data")
    both.request("DELETE", "/volumes/nope")
    both.request("DELETE", "/volumes/nope?force=1")
    both.request("POST", "/volumes/prune", query={"label": ["a"], "all": ["true"]})
    both.request("POST", "/volumes/prune", query={"all": ["true"]})
    both.request(
        "POST", "/networks/create", {"Name": "old", "Driver": "overlay", "Labels": {"a": ""}}
    )
    both.request("POST", "/networks/prune", query={"label": ["a"]})


@pytest.mark.parametrize("kind", ["configs", "secrets"])
def test_configs_and_secrets(both: ServerPair, kind: str) -> None:
    data = base64.b64encode(b"hello").decode()
    body = {"Name": "conf", "Labels": {"a": "b"}, "Data": data}
    both.request("POST", f"/{kind}/create", body, conf="ID")
    both.request("POST", f"/{kind}/create", body)
    both.request("GET", f"/{kind}", query={"name": ["conf"], "label": ["a=b"]})
    both.request("GET", f"/{kind}/conf", version="Version.Index", spec="Spec")
    both.request("GET", f"/{kind}/{{conf}}")
    both.request("GET", f"/{kind}/nope")
    update = f"/{kind}/{{conf}}/update?version={{version}}"
    both.request("POST", update, body)
    both.request("GET", f"/{kind}/conf", version="Version.Index")
    both.request("POST", update, {**body, "Data": "bmV3"})
    both.request("POST", update, {**body, "Labels": {"a": "c"}})
    both.request("POST", f"/{kind}/create", {"Name": "text", "Data": "no base64!"})
    both.request("POST", f"/{kind}/create", {"Data": data})
    both.request("DELETE", f"/{kind}/conf")
    both.request("DELETE", f"/{kind}/nope")


def test_registries(both: ServerPair) -> None:
    """Compare `docker login` against a closed port."""
    login = {"username": "a", "password": "b", "serveraddress": "127.0.0.1:1"}
    both.request("POST", "/auth", login)
    both.request("GET", "/distribution/127.0.0.1:1/x/json")
