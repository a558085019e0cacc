"""Ports that are open on a public address, in plans, deploys and the checklist."""

from __future__ import annotations

import pytest

from skep.domain.host_networks import ADDRESSES_ATTRIBUTE, IPV6_ATTRIBUTE
from skep.domain.port_access import parse_access
from skep.domain.rows.objects import Cluster
from tests.support.inprocess import Run
from tests.support.inprocess.checklist import check, describe_node, set_attributes
from tests.support.inprocess.shell import Shell, call
from tests.support.ui import plan_and_apply

OPEN = "open on a public address: "


@pytest.fixture
def public(shell: Shell) -> Shell:
    """A cluster on a private network, in which one node also has a public address."""
    shell.cluster.agents.script(None, Run())
    set_attributes(shell, "w1", {ADDRESSES_ATTRIBUTE: "10.0.0.1 203.0.113.10"})
    return shell


def write(shell: Shell, ports: str, name: str = "db") -> str:
    text = f"""
services:
  web: {{command: serve, ports: ["8000-8002:80", "53:53/udp"]}}
  {name}: {{command: serve, ports: [{ports}]}}
  app: {{command: serve, depends_on: [{name}]}}
"""
    return f"shop -c {shell.file(text)}"


def list_tasks(shell: Shell) -> set[str]:
    assert shell.skep("service ps -q shop_db") == 0, shell.err
    return set(shell.out.split())


def test_private_cluster_is_not_asked_and_lists_nothing(shell: Shell) -> None:
    shell.cluster.agents.script(None, Run())
    set_attributes(shell, "w1", {ADDRESSES_ATTRIBUTE: "10.0.0.1", IPV6_ATTRIBUTE: "fd00::1"})
    assert shell.skep(f"stack deploy {write(shell, '5432:5432')}") == 0, shell.err
    assert OPEN not in shell.err
    assert check(shell, "ports").startswith("passed: no port is open")

    # The node gets a public address later. The port stays, and the checklist reports it.
    set_attributes(shell, "w1", {IPV6_ATTRIBUTE: "2001:db8::1"})
    assert shell.skep(f"stack deploy {write(shell, '5432:5432')}") == 0, shell.err
    result = check(shell, "ports")
    assert result.startswith("failed: anyone can connect to the database port of shop_db")
    assert f"{OPEN}5432/tcp (shop_db), 8000-8002/tcp 53/udp (shop_web)" in result
    # The advice must not close the website.
    assert shell.skep("cluster status --format json") == 0
    assert '"skep cluster update --allow-published YOUR_NETWORK,53,8000-8002"' in shell.out


@pytest.mark.parametrize(
    "port", ["5432:5432", "15432:5432", "6379", "{target: 3306, published: 3306, mode: host}"]
)
def test_new_database_port_needs_a_confirmation(public: Shell, port: str) -> None:
    files = write(public, port)
    assert public.skep(f"plan -p {files}") == 8
    assert "would need a confirmation or --yes" in public.out + public.err
    assert public.skep(f"stack deploy {files}") == 2
    assert "anyone can connect to" in public.err
    assert "use --yes" in public.err
    assert (public.skep("service ls -q"), public.out) == (0, "")

    assert public.skep(f"stack deploy --yes {files}") == 0, public.err
    assert OPEN in public.err
    assert (public.skep(f"stack deploy {files}"), OPEN in public.err) == (0, False)
    assert public.skep(f"plan -p {files}") == 0
    assert "8000-8002/tcp 53/udp" in public.out + public.err


@pytest.mark.parametrize(
    ("host", "is_listed"),
    [
        ("0.0.0.0", True),
        ("203.0.113.10", True),
        ("[::]", False),
        ("10.0.0.1", False),
        ("127.0.0.1", False),
    ],
)
def test_host_address_needs_no_confirmation(public: Shell, host: str, is_listed: bool) -> None:
    assert public.skep(f"stack deploy {write(public, repr(f'{host}:5432:5432'))}") == 0, public.err
    result = check(public, "ports")
    assert (result.startswith("passed"), "5432/tcp" in result) == (True, is_listed)
    # Only a port that was private is new without its address.
    assert public.skep(f"stack deploy {write(public, '5432:5432')}") == (0 if is_listed else 2)


@pytest.mark.parametrize("mode", ["ingress", "host"])
def test_adding_the_wildcard_restarts_nothing(public: Shell, mode: str) -> None:
    port = f"target: 5432, published: 5432, mode: {mode}"
    assert public.skep(f"stack deploy -y {write(public, f'{{{port}}}')}") == 0, public.err
    tasks = list_tasks(public)
    assert public.skep(f"stack deploy {write(public, f'{{{port}, host_ip: 0.0.0.0}}')}") == 0
    assert list_tasks(public) == tasks


def test_renames_and_rollbacks_are_not_asked(public: Shell) -> None:
    assert public.skep(f"stack deploy -y {write(public, '5432:5432')}") == 0, public.err
    assert public.skep(f"stack deploy --prune {write(public, '5432:5432', 'pg')}") == 0, public.err
    assert public.skep(f"stack deploy {write(public, '', 'pg')}") == 0, public.err
    assert public.skep("rollback -p shop") == 0, public.err
    assert "5432/tcp" in public.err


def test_service_commands_ask(public: Shell) -> None:
    assert public.skep("service create --name db -p 5432:5432 serve") == 2
    assert public.skep("service create --name db -y -p 5432:5432 serve") == 0, public.err
    assert public.skep("service update db --publish-add 6379:6379") == 2
    assert "Redis at 6379/tcp (db)," in public.err
    assert public.skep("service update db -y --publish-add 6379:6379") == 0, public.err
    assert public.skep("service update db --publish-rm 6379") == 0, public.err
    assert public.skep("service rollback db") == 0, public.err


def test_web_ui_deploys_only_the_plan_that_has_shown_the_port(public: Shell) -> None:
    text = "services: {db: {command: serve, ports: ['5432:5432']}}"
    plan = call(public, lambda sdk: plan_and_apply(sdk, "deploy", name="shop", file=text))
    assert plan["is_dangerous"]
    assert any("anyone can connect to PostgreSQL" in line for line in plan["effects"])
    assert list_tasks(public)


def test_limit_needs_nodes_that_enforce_it(public: Shell) -> None:
    describe_node(public, "w1", address="203.0.113.10")
    assert public.skep("cluster update --allow-published none") != 0
    assert "w1 cannot limit published ports" in public.err
    assert public.skep("cluster update --allow-published 10.0.0.1/8") == 2
    assert "'10.0.0.1/8' has host bits set" in public.err


def test_limited_ports_are_listed_separately_and_need_no_confirmation(public: Shell) -> None:
    (cluster,) = public.cluster.tables.all(Cluster)
    public.cluster.put(cluster, port_access=parse_access("198.51.100.0/24,53,6379"))
    assert public.skep(f"stack deploy {write(public, '5432:5432')}") == 0, public.err
    assert check(public, "ports").startswith(f"passed: {OPEN}53/udp (shop_web)")
    limited = "--allow-published: 5432/tcp (shop_db), 8000-8002/tcp (shop_web)"
    assert limited in check(public, "ports")
    assert public.skep(f"stack deploy {write(public, '6379:6379')}") == 2
    public.cluster.kill_node("w2")
    assert check(public, "ports").startswith("unknown: w2 may not have the limit")


def test_web_ui_and_docker_api_are_listed_only_while_they_listen(shell: Shell) -> None:
    shell.cluster.freeze()
    shell.cluster.put(shell.cluster.node("m1"), control_address="203.0.113.10:7410")
    assert f"{OPEN}7410-7411,7413/tcp 7410/udp (Skep)" in check(shell, "ports")
    assert shell.skep("cluster update --public-listeners") == 0, shell.err
    assert f"{OPEN}7410-7411,7413,7416-7417/tcp 7410/udp (Skep)" in check(shell, "ports")
