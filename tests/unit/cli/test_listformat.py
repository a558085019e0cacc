"""Tests for `--format '{{.Name}}'` templates on list commands, with Docker's field names."""

from __future__ import annotations

import json

import pytest

from skep.domain.base import replace
from skep.domain.messages.control import ListNetworksResponse
from skep.domain.messages.joining import AuthorityView
from skep.domain.rows.nodes import RELEASE_ATTRIBUTE
from tests.support.inprocess import M1
from tests.support.inprocess.shell import STACK, Shell

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(shell: Shell) -> Shell:
    assert shell.skep(f"stack deploy -d -c {shell.file(STACK)}") == 0, shell.err
    return shell


@pytest.mark.parametrize(
    ("line", "template", "first_line"),
    [
        ("node ls", "{{.Hostname}} {{.ManagerStatus}}", "m1 Leader"),
        ("node ls", "{{.ID}}:{{.Status}}", "m1-id:Ready"),
        ("node ls", "{{.Self}} {{.TLSStatus}} {{.EngineVersion}}", "true Ready skep 1.2"),
        ("node ls", "table {{.TLSStatus}}\\t{{.Self}}", "TLS STATUS   SELF"),
        ("service ls", "{{.Name}} {{.Mode}}", "shop_clock replicated"),
        ("service ls", "{{.name}}\\t{{.desired}}", "shop_clock\t1"),
        ("stack ls", "{{.Name}} {{.Orchestrator}}", "shop Swarm"),
        ("network ls", "{{.Name}} {{.Scope}} {{.Internal}}", "ingress swarm false"),
        ("network ls", "{{.IPv4}} {{.IPv6}}", "true false"),
        ("service ls", "table {{.Name}}\\t{{.Replicas}}", "NAME         REPLICAS"),
        ("stack ps shop", "table {{.CurrentState}}", "CURRENT STATE"),
    ],
)
def test_template_is_applied_to_each_row(
    shop: Shell, line: str, template: str, first_line: str
) -> None:
    assert shop.skep(line, "--format", template) == 0, shop.err
    assert shop.out.splitlines()[0] == first_line


def test_nodes_have_docker_fields(shell: Shell) -> None:
    cluster = shell.cluster
    cluster.start(managers=3)
    cluster.transport.edit(
        "GetAuthority", AuthorityView, lambda view: replace(view, is_rotating=True, waiting=("w1",))
    )
    worker = cluster.node("w2")
    cluster.put(
        worker, description=replace(worker.description, attributes=((RELEASE_ATTRIBUTE, "1.1"),))
    )
    template = "{{.Hostname}}:{{.Self}}:{{.TLSStatus}}:{{.EngineVersion}}"
    assert shell.skep("node ls", "--format", template) == 0, shell.err
    assert shell.out.splitlines() == [
        "m1:true:Ready:skep 1.2",
        "m2:false:Ready:skep 1.2",
        "m3:false:Ready:skep 1.2",
        "w1:false:Needs Rotation:",
        "w2:false:Ready:skep 1.1",
        "w3:false:Ready:",
    ]
    assert shell.skep("node ls", "--format", "{{json .}}") == 0, shell.err
    assert [json.loads(row)["Self"] for row in shell.out.splitlines()] == [True] + [False] * 5


def test_self_is_the_responding_manager(shell: Shell) -> None:
    shell.cluster.start(managers=3)
    shell.cluster.transport.down.add(M1)
    assert shell.skep("node ls", "--format", "{{.Hostname}} {{.Self}}") == 0, shell.err
    assert "m2 true" in shell.out.splitlines()
    assert shell.out.count("true") == 1


def test_tls_status_is_unknown_to_non_admins(shop: Shell, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(shop.directory)
    assert shop.skep("user create vera --role viewer") == 0, shop.err
    shop.cluster.act_as("vera")
    assert shop.skep("node ls", "--format", "{{.TLSStatus}}") == 0, shop.err
    assert set(shop.out.splitlines()) == {"Unknown"}


@pytest.mark.parametrize(
    ("created_at_ns", "expected"),
    [
        (1_767_225_600_250_000_000, "2026-01-01 00:00:00.25 +0000 UTC"),
        (1_767_225_600_000_000_000, "2026-01-01 00:00:00 +0000 UTC"),
    ],
)
def test_network_created_at_format(shop: Shell, created_at_ns: int, expected: str) -> None:
    def backdate(response: ListNetworksResponse) -> ListNetworksResponse:
        views = (
            replace(view, network=replace(view.network, created_at_ns=created_at_ns))
            for view in response.networks
        )
        return replace(response, networks=tuple(views))

    shop.cluster.transport.edit("ListNetworks", ListNetworksResponse, backdate)
    assert shop.skep("network ls", "--format", "{{.CreatedAt}}") == 0, shop.err
    assert set(shop.out.splitlines()) == {expected}


def test_secrets_and_volumes_have_docker_fields(shop: Shell) -> None:
    assert shop.skep("secret create key", shop.file("x", "key")) == 0, shop.err
    assert shop.skep("secret ls", "--format", "{{.Name}}<{{.Driver}}>") == 0, shop.err
    assert shop.out == "key<>\n"
    assert shop.skep("volume create --label a=b data") == 0, shop.err
    assert shop.skep("volume ls", "--format", "{{.Driver}} {{.Scope}} {{.Labels}}") == 0, shop.err
    assert shop.out == "local local a=b\n"


def test_columns_omitted_from_the_table_are_empty(shop: Shell) -> None:
    assert shop.skep("service ps shop_clock", "--format", "<{{.Name}}{{.Ports}}>") == 0, shop.err
    assert set(shop.out.split()) <= {"<shop_clock.1>"}


def test_json_template_prints_one_row_per_line(shop: Shell) -> None:
    assert shop.skep("service ls", "--format", "{{json .}}") == 0
    names = [json.loads(line)["Name"] for line in shop.out.splitlines()]
    assert names == ["shop_clock", "shop_web"]


@pytest.mark.parametrize(
    ("template", "problem"),
    [
        ("{{.Nmae}}", "unknown field .Nmae; it has ID, Name, Mode"),
        ("{{range .}}", "unsupported template action '{{range .}}'"),
        ("short", "invalid format 'short': must be json, yaml"),
    ],
)
def test_invalid_templates_are_rejected(shop: Shell, template: str, problem: str) -> None:
    assert shop.skep("service ls", "--format", template) == 2
    assert problem in shop.err
