"""Compares cluster, node, network, volume, config and secret requests between Swarm and Skep."""

from __future__ import annotations

import base64

import pytest

from tests.swarm.answers import Both
from tests.swarm.bodies import STACK, TASKS_OF_WEB, service


def test_cluster(both: Both) -> None:
    """Compare `docker info`, `docker version`, and the first requests that web UIs send."""
    for path in (
        *("/_ping", "/version", "/info", "/swarm", "/swarm/unlockkey", "/system/df"),
        *("/plugins", "/nonsense"),
    ):
        both.ask("GET", path)
    both.ask("HEAD", "/_ping")


def test_nodes(both: Both) -> None:
    both.ask("GET", "/info", node="Swarm.NodeID")
    both.ask("GET", "/nodes/{node}", version="Version.Index", spec="Spec")
    both.ask("GET", "/nodes", query={"role": ["manager"]})
    both.ask("GET", "/nodes", query={"name": ["nope"]})
    both.ask("GET", "/nodes/nope")
    update = "/nodes/{node}/update"
    both.ask(
        "POST",
        f"{update}?version={{version}}",
        lambda saved: {**saved["spec"], "Labels": {"a": "b"}},
    )
    # The version is now outdated.
    both.ask("POST", f"{update}?version={{version}}", lambda saved: saved["spec"])
    both.ask("GET", "/nodes/{node}", version="Version.Index")
    both.ask("POST", f"{update}?version={{version}}", lambda saved: saved["spec"])
    both.ask("POST", update, lambda saved: saved["spec"])
    both.ask("DELETE", "/nodes/{node}")
    both.ask("DELETE", "/nodes/nope")


def test_networks(both: Both) -> None:
    body = {
        **{"Name": "back", "Driver": "overlay", "Scope": "", "IPAM": None, "Internal": False},
        **{"Attachable": True, "Ingress": False, "ConfigOnly": False, "ConfigFrom": None},
        **{"Options": {}, "Labels": {STACK: "shop"}},
    }
    both.ask("GET", "/networks")
    both.ask("POST", "/networks/create", body, back="Id")
    both.ask("POST", "/networks/create", body)
    for query in (
        *({"label": [f"{STACK}=shop"]}, {"scope": ["swarm"], "driver": ["overlay"]}),
        *({"name": ["host"]}, {"type": ["custom"]}, {"driver": ["null"]}, {"bogus": ["x"]}),
    ):
        both.ask("GET", "/networks", query=query)
    for name in ("back", "{back}", "ingress", "host", "bridge", "none", "nope"):
        both.ask("GET", f"/networks/{name}")
    ranges = {"Driver": "default", "Config": [{"Subnet": "10.70.0.0/24", "Gateway": "10.70.0.1"}]}
    both.ask("POST", "/networks/create", {"Name": "own", "Driver": "overlay", "IPAM": ranges})
    both.ask("GET", "/networks/own")
    both.ask("POST", "/networks/create", {"Name": "local", "Driver": "bridge"})
    task = {"Networks": [{"Target": "back", "Aliases": ["db"]}]}
    both.ask("POST", "/services/create", service(task=task))
    both.until_tasks("running", 1)
    both.ask("GET", TASKS_OF_WEB)
    both.ask("GET", "/networks/back?verbose=true")
    both.ask("DELETE", "/networks/back")
    both.ask("DELETE", "/services/web")
    for name in ("back", "nope", "host"):
        both.ask("DELETE", f"/networks/{name}")


def test_volumes(both: Both) -> None:
    body = {"Name": "data", "Driver": "local", "DriverOpts": {}, "Labels": {STACK: "shop"}}
    both.ask("GET", "/volumes")
    both.ask("POST", "/volumes/create", body)
    both.ask("POST", "/volumes/create", body)
    both.ask("GET", "/volumes/data")
    both.ask("GET", "/volumes/nope")
    for query in (
        *({"label": [f"{STACK}=shop"]}, {"name": ["dat"]}, {"dangling": ["true"]}),
        *({"driver": ["local"]}, {"driver": ["nope"]}, {"bogus": ["x"]}),
    ):
        both.ask("GET", "/volumes", query=query)
    both.ask("POST", "/volumes/create", {})
    both.ask("POST", "/volumes/create", {"Name": "a b"})
    both.ask("POST", "/volumes/create", {"Name": "plain"})
    options = {"type": "tmpfs", "device": "tmpfs", "o": "size=1m"}
    both.ask("POST", "/volumes/create", {"Name": "small", "DriverOpts": options})
    both.ask("GET", "/volumes/small")
    both.ask("DELETE", "/volumes/data")
    both.ask("DELETE", "/volumes/nope")
    both.ask("DELETE", "/volumes/nope?force=1")
    both.ask("POST", "/volumes/prune", query={"label": ["a"], "all": ["true"]})
    both.ask("POST", "/volumes/prune", query={"all": ["true"]})
    both.ask("POST", "/networks/create", {"Name": "old", "Driver": "overlay", "Labels": {"a": ""}})
    both.ask("POST", "/networks/prune", query={"label": ["a"]})


@pytest.mark.parametrize("kind", ["configs", "secrets"])
def test_configs_and_secrets(both: Both, kind: str) -> None:
    data = base64.b64encode(b"hello").decode()
    body = {"Name": "conf", "Labels": {"a": "b"}, "Data": data}
    both.ask("POST", f"/{kind}/create", body, conf="ID")
    both.ask("POST", f"/{kind}/create", body)
    both.ask("GET", f"/{kind}", query={"name": ["conf"], "label": ["a=b"]})
    both.ask("GET", f"/{kind}/conf", version="Version.Index", spec="Spec")
    both.ask("GET", f"/{kind}/{{conf}}")
    both.ask("GET", f"/{kind}/nope")
    update = f"/{kind}/{{conf}}/update?version={{version}}"
    both.ask("POST", update, body)
    both.ask("GET", f"/{kind}/conf", version="Version.Index")
    both.ask("POST", update, {**body, "Data": "bmV3"})
    both.ask("POST", update, {**body, "Labels": {"a": "c"}})
    both.ask("POST", f"/{kind}/create", {"Name": "text", "Data": "no base64!"})
    both.ask("POST", f"/{kind}/create", {"Data": data})
    both.ask("DELETE", f"/{kind}/conf")
    both.ask("DELETE", f"/{kind}/nope")


def test_registries(both: Both) -> None:
    """Compare `docker login` against a closed port."""
    login = {"username": "a", "password": "b", "serveraddress": "127.0.0.1:1"}
    both.ask("POST", "/auth", login)
    both.ask("GET", "/distribution/127.0.0.1:1/x/json")
