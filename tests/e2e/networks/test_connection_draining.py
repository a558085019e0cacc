"""Applications without graceful shutdown lose no requests.

The stop signal is sent once all in-flight requests have completed. Idle connections do not delay
it.
"""

from __future__ import annotations

import asyncio
import contextlib
import http.client
from pathlib import Path

from skep.domain.base import SECOND_NS, pairs, replace
from skep.domain.spec.service import Placement, Port, ServiceSpec, UpdateOrder
from tests.support import slowweb
from tests.support.load import Load
from tests.support.local_cluster import eventually
from tests.support.netcluster import CONVERGED_S, TARGET, Net

REPLICAS = 3


def slow_server_spec(net: Net, response_s: float) -> ServiceSpec:
    """Return the spec of a server that responds after a delay and exits immediately on SIGTERM."""
    port = Port(target=TARGET, published=net.port())
    spec = net.spec("slow", replicas=REPLICAS, publish=[port], env={"VERSION": "0"})
    program, ready = str(Path(slowweb.__file__)), spec.task.run.command[-1]
    command = ("python3", "-S", program, str(TARGET), str(response_s), ready)
    run = replace(spec.task.run, command=command)
    update = replace(spec.update, monitor_ns=SECOND_NS // 5)
    return replace(spec, update=update, task=replace(spec.task, run=run))


def with_version(spec: ServiceSpec, version: int, order: UpdateOrder) -> ServiceSpec:
    env = pairs({**dict(spec.task.run.env), "VERSION": str(version)})
    run = replace(spec.task.run, env=env)
    update = replace(spec.update, order=order)
    return replace(spec, update=update, task=replace(spec.task, run=run))


def change_everything(net: Net, name: str) -> None:
    """Update the service in both orders, scale it down and up, and move it off a node."""
    for version, order in enumerate(UpdateOrder, 1):
        change(net, name, with_version(net.sdk.services.get(name).service.spec, version, order))
    net.scale(name, REPLICAS - 1)
    net.scale(name, REPLICAS)
    # This is like draining the node, but does not affect the tasks of other tests.
    spec = net.sdk.services.get(name).service.spec
    placement = Placement(constraints=(f"node.hostname != {net.workers[0]}",))
    change(net, name, replace(spec, task=replace(spec.task, placement=placement)))
    eventually(
        lambda: net.workers[0] not in net.nodes_of(name), CONVERGED_S, "the tasks have moved"
    )


def change(net: Net, name: str, spec: ServiceSpec) -> None:
    service = net.sdk.services.update(name, spec)
    net.sdk.wait_converged({service.id: service.revision}, timeout_s=2 * CONVERGED_S)


def test_in_flight_requests_complete_before_stop_signal(net: Net) -> None:
    spec = slow_server_spec(net, response_s=1.0)
    net.start(spec)
    addresses = [f"{net.addresses[name]}:{spec.ports[0].published}" for name in net.workers]

    async def scenario() -> Load:
        async with Load(addresses, per_s=20.0) as load:
            await asyncio.to_thread(change_everything, net, spec.name)
        return load

    report = asyncio.run(scenario()).report
    print(report)
    assert report.failures == [], str(report)
    assert report.versions() == {"0", "1", "2"}


def test_idle_keep_alive_connections_do_not_delay_stop(net: Net) -> None:
    spec = slow_server_spec(net, response_s=0.0)
    net.start(spec)
    with contextlib.ExitStack() as opened:
        for name in net.workers:
            published = spec.ports[0].published
            client = http.client.HTTPConnection(net.addresses[name], published, timeout=10.0)
            opened.callback(client.close)
            client.request("GET", "/")
            assert client.getresponse().read().startswith(b"slow.")
        net.scale(spec.name, 0, settle=False)

        def have_tasks_stopped() -> bool:
            return all(task.is_terminal for task in net.sdk.tasks.list(service=spec.name))

        within_s = spec.task.run.drain_ns / SECOND_NS / 2
        eventually(have_tasks_stopped, within_s, "the tasks stop despite idle connections")
