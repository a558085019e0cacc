"""`skep network ...`."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterable, Sequence

import msgspec

from skep import client
from skep.cli.cluster import service_wait, session
from skep.cli.commands import inspection
from skep.cli.errors import Exit, Failure
from skep.cli.parser.network import (
    NetworkCreateOptions,
    NetworkDoctorOptions,
    NetworkInspectOptions,
    NetworkListOptions,
    NetworkRemoveOptions,
    NetworkUpdateOptions,
)
from skep.cli.terminal import output
from skep.cli.views import shown
from skep.client import Cluster
from skep.domain.base import lookup, pairs
from skep.domain.groups import network_owner_of
from skep.domain.messages.control import DiagnoseNetworkResponse, NetworkView
from skep.domain.options.values import encryption
from skep.domain.rows.objects import Task
from skep.domain.spec.service import NetworkSpec, NetworkUse
from skep.explain import diagnosis, resolution, text
from skep.listing import docker

ENCRYPTED = "encrypted"
# Time allowed for the latest changes to reach all nodes.
DOCTOR_TIMEOUT_S = 2.0
DOCTOR_PERIOD_S = 0.2


def create(options: NetworkCreateOptions) -> None:
    """Create a network and print its ID."""
    spec = _spec(options)

    async def script(cluster: Cluster) -> None:
        print((await cluster.networks.create(spec)).id)

    session.run(options, script)


def update(options: NetworkUpdateOptions) -> None:
    """Add subnets to a network and print all of its subnets."""

    async def script(cluster: Cluster) -> None:
        added = tuple(options.subnet_add)
        network = await cluster.networks.update(options.name, subnets_added=added)
        print(f"{network.name}: {', '.join(network.subnets)}")

    session.run(options, script)


def _spec(options: NetworkCreateOptions) -> NetworkSpec:
    from skep.cli.spec.lists import named_values

    # As in Docker, an option's value may be omitted.
    words = [word if "=" in word else f"{word}=" for word in options.opt]
    opts = named_values("--opt", words, expected="KEY=VALUE")
    word = lookup(opts, ENCRYPTED)
    is_encrypted = False if word is None else encryption(word)
    if is_encrypted is None:
        raise Failure(
            f"invalid --opt {ENCRYPTED} value '{word}': must be true or false", Exit.USAGE
        )
    return NetworkSpec(
        name=options.name,
        driver=options.driver,
        subnet=options.subnet,
        gateway=options.gateway,
        is_internal=options.internal,
        is_attachable=options.attachable,
        is_encrypted=is_encrypted,
        labels=named_values("--label", options.label, expected="KEY=VALUE"),
        options=pairs((key, value) for key, value in opts if key != ENCRYPTED),
    )


@session.on_cluster
async def ls(cluster: Cluster, options: NetworkListOptions) -> None:
    """List networks."""
    await shown.show(cluster, "network.ls", options)


def inspect(options: NetworkInspectOptions) -> None:
    """Display networks in full, as a summary, or as selected fields."""
    inspection.inspect(
        options, lambda cluster, ref: cluster.networks.get(ref), _pretty, docker.inspect_network
    )


async def _pretty(cluster: Cluster, views: Sequence[NetworkView]) -> Iterable[str]:
    from skep.cli.views import network_text, pretty

    scene = network_text.ClusterObjects(
        nodes=await cluster.nodes.list(),
        services=await cluster.services.list(),
        tasks=await cluster.tasks.list(include_extra=True),
        networks=views,
        block=(await cluster.info()).cluster.block,
    )
    return [pretty.text_of(network_text.network_lines(view, scene)) for view in views]


@session.on_cluster
async def rm(cluster: Cluster, options: NetworkRemoveOptions) -> None:
    """Remove networks, and wait until no tasks are attached to them."""
    removed = {}
    for ref in options.refs:
        response = await cluster.networks.remove(ref)
        removed[response.id] = response.name or response.id
        print(removed[response.id], flush=True)
    if not options.detach:
        await service_wait.wait_until_networks_removed(cluster, removed, options.timeout)


# ------------------------------------------------------------------------- doctor and why


@session.on_cluster
async def doctor(cluster: Cluster, options: NetworkDoctorOptions) -> None:
    """Diagnose all nodes, or one name."""
    if options.name is None and options.from_task is None:
        await _check_nodes(cluster, options)
    elif options.name is None or options.from_task is None:
        raise Failure("specify both a name and the task that looks it up (--from)", Exit.USAGE)
    else:
        await _explain_name(cluster, options.name, await _task(cluster, options.from_task), options)


async def _check_nodes(cluster: Cluster, options: NetworkDoctorOptions) -> None:
    """Check that every node has applied the managers' network state. Raises Failure if not."""
    response = await cluster.networks.diagnose()
    version = response.version
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(DOCTOR_TIMEOUT_S):
            while diagnosis.is_behind(response, version):
                await asyncio.sleep(DOCTOR_PERIOD_S)
                response = await cluster.networks.diagnose()
    names = {str(node.id): node.name for node in await cluster.nodes.list()}
    report = diagnosis.build_report(response, names, version)
    if options.format != "table":
        output.write(msgspec.to_builtins(report), shape=options.format)
    else:
        cells = [
            (
                entry.node,
                text.printable(entry.plane) or "-",
                diagnosis.versions(entry, report.version),
                diagnosis.status(entry, version),
                text.printable(", ".join(entry.details)),
            )
            for entry in report.nodes
        ]
        print(output.table(("NODE", "PLANE", "VERSION", "STATUS", "FACTS"), cells))
        for line in diagnosis.details(report):
            print(text.printable(line))
    if not report.is_healthy:
        raise Failure(diagnosis.summary(report, version))


async def _explain_name(
    cluster: Cluster, name: str, task: Task, options: NetworkDoctorOptions
) -> None:
    """Explain how a name resolves for a task."""
    response = await cluster.networks.diagnose(name, task.id)
    scene = await _diagnosis_input(cluster, task, response, name)
    story = resolution.explain(scene)
    if options.format != "table":
        output.write(msgspec.to_builtins(story), shape=options.format)
        return
    print("\n".join(text.printable(line) for line in resolution.lines(story)))


async def _task(cluster: Cluster, ref: str) -> Task:
    """Return the current task with a given name, or the task with a given ID. Raises Failure."""
    live = await cluster.tasks.list(include_extra=True)
    named = sorted((task for task in live if task.name == ref), key=lambda task: not task.is_wanted)
    try:
        task = named[0] if named else await cluster.tasks.get(ref)
    except client.NotFound:
        candidates = [task.name for task in live if task.name.startswith(f"{ref}.")]
        hint = f"; specify one of its tasks, such as {candidates[0]}" if candidates else ""
        raise Failure(f"task '{ref[:80]}' not found{hint}") from None
    if task.is_terminal:
        raise Failure(
            f"task {task.name} ({text.short_id(task.id)}) has terminated; specify a running task"
        )
    return task


async def _diagnosis_input(
    cluster: Cluster, task: Task, response: DiagnoseNetworkResponse, name: str
) -> resolution.ResolutionInput:
    nodes = await cluster.nodes.list()
    node_diagnosis = next(
        (candidate for candidate in response.diagnoses if candidate.resolution is not None), None
    )
    if node_diagnosis is None or node_diagnosis.resolution is None:
        node_name = next((node.name for node in nodes if node.id == task.node_id), "")
        reason = dict(response.unresponsive).get(node_name) or "no response"
        if task.node_id is None:
            raise Failure(f"{task.name} is not assigned to a node yet; try again later")
        location = node_name or "its node"
        raise Failure(f"cannot query netproxy on {location} for '{name}': {reason}")
    return resolution.ResolutionInput(
        task=task,
        uses=await _task_networks(cluster, task),
        diagnosis=node_diagnosis,
        response=node_diagnosis.resolution,
        version=response.version,
        services=await cluster.services.list(),
        tasks=await cluster.tasks.list(include_extra=True),
        nodes=nodes,
    )


async def _task_networks(cluster: Cluster, task: Task) -> tuple[NetworkUse, ...]:
    """Return the networks of the task's revision, falling back to the current spec if it was
    pruned. A dependent has those of its owner.
    """
    for revision in await cluster.services.history(task.service_id):
        if revision.number == task.revision:
            for owner_id in task.owner_task_ids:
                owner = await cluster.tasks.get(owner_id)
                if owner.service_name == network_owner_of(revision.spec):
                    return await _task_networks(cluster, owner)
            return revision.spec.task.networks
    return (await cluster.services.get(task.service_id)).service.spec.task.networks
