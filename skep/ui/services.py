"""Changes of services, jobs and tasks."""

from __future__ import annotations

import shlex

from skep.client import Cluster
from skep.client.convergence import is_paused
from skep.domain.base import pairs, replace
from skep.domain.releases import needs_steps
from skep.domain.spec.service import ServiceSpec
from skep.explain import diff as differ
from skep.explain.text import counted
from skep.ui.accounts import compute
from skep.ui.calls import Given, Plan, Wrong, number, text


async def scale(cluster: Cluster, given: Given) -> Plan:
    """Give a service another number of replicas."""
    view = await cluster.services.get(text(given, "ref"))
    name, replicas = view.service.name, number(given, "replicas")
    if replicas is None or replicas < 0:
        raise Wrong("give the number of replicas: 0 or more")
    before = view.service.spec.replicas
    effect = f"{name} has {counted(before, 'replica')}; {_more_or_less(replicas - before)}"
    return Plan(
        effects=(effect,),
        command=f"skep service scale {name}={replicas}",
        act=lambda: cluster.services.scale(view.service.id, replicas),
    )


def _more_or_less(more: int) -> str:
    if more == 0:
        return "nothing will change"
    task = counted(abs(more), "task")
    return f"{task} will be started" if more > 0 else f"{task} will be stopped"


async def rollback(cluster: Cluster, given: Given) -> Plan:
    """Return a service to an earlier revision."""
    service = (await cluster.services.get(text(given, "ref"))).service
    revision = number(given, "revision")
    target = revision or service.previous_revision
    if target is None:
        raise Wrong(f"{service.name} has no earlier revision")
    kept = await cluster.services.history(service.id)
    image = next((r.spec.task.run.image for r in kept if r.number == target), "")
    spec = f"revision {target} ({image})" if image else f"revision {target}"
    to = f" --to {revision}" if revision else ""
    return Plan(
        effects=(
            f"{service.name} will run the spec of {spec}",
            "tasks of other revisions are replaced, as in an update",
        ),
        command=f"skep service rollback {service.name}{to}",
        act=lambda: cluster.services.rollback(
            service.id, revision=revision, version=service.version
        ),
    )


async def restart(cluster: Cluster, given: Given) -> Plan:
    """Replace one task."""
    task = await cluster.tasks.get(text(given, "ref"))
    return Plan(
        effects=(f"{task.name} will be stopped as soon as a new task is ready to take its place",),
        act=lambda: cluster.tasks.restart(task.id),
    )


async def restart_all(cluster: Cluster, given: Given) -> Plan:
    """Replace all tasks of a service."""
    service = (await cluster.services.get(text(given, "ref"))).service
    return Plan(
        effects=(f"all tasks of {service.name} are replaced, as its update policy says",),
        command=f"skep service restart {service.name}",
        act=lambda: cluster.services.restart(service.id),
    )


async def remove(cluster: Cluster, given: Given) -> Plan:
    """Remove a service."""
    service = (await cluster.services.get(text(given, "ref"))).service
    effects = [f"{service.name} and its revisions are deleted; its tasks stop"]
    if service.stack_id:
        stack = (await cluster.stacks.get(service.stack_id)).name
        effects.append(f"the next deploy of stack {stack} creates it again, if its file has it")
    return Plan(
        effects=tuple(effects),
        command=f"skep service rm {service.name}",
        is_dangerous=True,
        act=lambda: cluster.services.remove(service.id),
    )


async def edit(cluster: Cluster, given: Given) -> Plan:
    """Give a service another image or environment. `env` has a KEY=VALUE on each line."""
    service = (await cluster.services.get(text(given, "ref"))).service
    run = service.spec.task.run
    image, env = str(given.get("image") or ""), _variables(str(given.get("env") or ""))

    def change(spec: ServiceSpec) -> ServiceSpec:
        # An image that is no other keeps its digest.
        digest = spec.task.run.image_digest if image == spec.task.run.image else ""
        changed = replace(spec.task.run, image=image, image_digest=digest, env=pairs(env))
        return replace(spec, task=replace(spec.task, run=changed))

    found = await compute(differ.changes, service.spec, change(service.spec))
    if not found:
        raise Wrong("this is what the service has already")
    before = dict(run.env)
    words = ["--image", image] if image != run.image else []
    for key in env.keys() - before.keys() | {k for k in env if env[k] != before.get(k)}:
        words += ["--env-add", f"{key}={env[key]}"]
    for key in before.keys() - env.keys():
        words += ["--env-rm", key]
    command = shlex.join(("skep", "service", "update", service.name, *words))
    replaced = "its tasks are replaced, as its update policy says"
    stack_id, new = service.stack_id, change(service.spec)
    if stack_id is not None and needs_steps(service.spec, new):
        steps = "the steps of its pre_start run first; if one fails, the present release stays"
        return Plan(
            effects=(*differ.lines(found), steps, replaced),
            command=command,
            act=lambda: cluster.stacks.release(stack_id, new),
        )
    return Plan(
        effects=(*differ.lines(found), replaced),
        command=command,
        act=lambda: cluster.services.change(service.id, change),
    )


def _variables(lines: str) -> dict[str, str]:
    found = {}
    for line in filter(str.strip, lines.splitlines()):
        key, sign, value = line.partition("=")
        if not sign or not key.strip():
            raise Wrong(f"write KEY=VALUE on each line, not {line[:60]!r}")
        found[key.strip()] = value
    return found


async def resume(cluster: Cluster, given: Given) -> Plan:
    """Continue a paused update, or a job's schedule."""
    service = (await cluster.services.get(text(given, "ref"))).service
    name = service.name
    if service.job is not None:
        return Plan(
            effects=(f"{name} runs by its schedule again, from the next planned time",),
            command=f"skep job resume {name}",
            act=lambda: cluster.jobs.resume(service.id),
        )
    if not is_paused(service):
        raise Wrong(f"the update of {name} isn't paused")
    return Plan(
        effects=(f"the update of {name} goes on with the next slots",),
        command=f"skep service update {name}",
        act=lambda: cluster.services.change(service.id, lambda spec: spec),
    )


async def pause(cluster: Cluster, given: Given) -> Plan:
    """Pause a job's schedule."""
    service = (await cluster.services.get(text(given, "ref"))).service
    return Plan(
        effects=(f"{service.name} isn't started by its schedule; a run under way continues",),
        command=f"skep job pause {service.name}",
        act=lambda: cluster.jobs.pause(service.id),
    )


async def start(cluster: Cluster, given: Given) -> Plan:
    """Run a job now."""
    service = (await cluster.services.get(text(given, "ref"))).service
    return Plan(
        effects=(f"{service.name} runs now, regardless of its schedule",),
        command=f"skep job run {service.name}",
        act=lambda: cluster.jobs.start(service.id),
    )
