"""Suggested fixes for each kind of problem."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from skep.domain.address import SKEP_PORTS
from skep.domain.base import lookup
from skep.domain.messages.control import ServiceView
from skep.domain.messages.endpoints import SERVICE_PORTS, service_ports
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Cause, ProblemCode
from skep.explain.advice import Advice, as_advice, command, logs_command
from skep.explain.text import printable

MAX_PORT = 65535
DNS_PORT = 53


class Remedy(NamedTuple):
    """A service update that fixes a problem."""

    flags: str
    """The arguments for `skep service update`."""
    advice: str
    """The fix as an instruction, such as "raise the memory limit"."""
    effect: str
    """A description of the command's effect, such as "raises the memory limit"."""
    action: str = ""
    """The web UI's change that can apply the fix, if any."""


_REMEDIES = {
    ProblemCode.NO_HEALTH_EXECUTABLE: Remedy(
        "--health-cmd LINE",
        "use a health check command that exists in the image",
        "sets a health check command that exists in the image",
    ),
    ProblemCode.NO_EXECUTABLE: Remedy(
        "-- COMMAND",
        "specify an executable that exists on the nodes",
        "sets an executable that exists on the nodes",
    ),
    ProblemCode.NO_IMAGE_EXECUTABLE: Remedy(
        "-- COMMAND",
        "specify an executable that exists in the image",
        "sets an executable that exists in the image",
    ),
    ProblemCode.NO_IMAGE: Remedy(
        "--image IMAGE",
        "push the image to its registry, or use a different image",
        "sets an image that exists in the registry",
        "edit",
    ),
    ProblemCode.WRONG_PLATFORM: Remedy(
        "--image IMAGE",
        "use an image built for the nodes' platform",
        "sets an image built for the nodes' platform",
        "edit",
    ),
    ProblemCode.OUT_OF_MEMORY: Remedy(
        "--limit-memory SIZE", "raise the memory limit", "raises the memory limit"
    ),
    ProblemCode.OUT_OF_PROCESSES: Remedy(
        "--limit-pids N", "raise the process limit", "raises the process limit"
    ),
}
# Problems that occur after the process has started, so it may have written logs.
_STARTED_CODES = (
    ProblemCode.OTHER,
    ProblemCode.INTERRUPTED,
    ProblemCode.HELD,
    ProblemCode.NO_HEALTH_EXECUTABLE,
    ProblemCode.OUT_OF_MEMORY,
    ProblemCode.OUT_OF_PROCESSES,
)


def find_remedy(causes: Iterable[Cause | None]) -> Remedy | None:
    """Return the remedy for the first cause that has one."""
    return next(
        (_REMEDIES[cause.code] for cause in causes if cause and cause.code in _REMEDIES), None
    )


def cannot_start(cause: Cause | None) -> bool:
    """Return whether the cause prevents a task from starting until its service is updated."""
    return find_remedy([cause]) is not None and not may_have_logs(cause)


def may_have_logs(cause: Cause | None) -> bool:
    """Return whether a task that failed with this cause may have logs."""
    return cause is None or cause.code in _STARTED_CODES


def fix_or_logs_advice(service: str, cause: Cause | None) -> Advice:
    """Suggest a fix for the cause, or checking the logs. May return empty advice."""
    fix = find_remedy([cause])
    if fix is not None:
        return f"{fix.advice}: " + command(
            f"skep service update {service} {fix.flags}", fix.action, service
        )
    return "check the logs: " + logs_command(service) if may_have_logs(cause) else Advice()


def fix_spec_advice(service: str, cause: Cause | None) -> Advice:
    """Suggest how to fix the spec of a failed update."""
    return (
        fix_or_logs_advice(service, cause)
        if find_remedy([cause])
        else as_advice("fix the spec and update again")
    )


def causes(view: ServiceView) -> list[Cause]:
    """Return the causes of a service's problems and of its last update's failure."""
    update = view.service.update
    failed = [update.cause] if update is not None and update.cause is not None else []
    return [*(problem.cause for problem in view.problems), *failed]


def port_conflict_advice(node: Node, cause: Cause) -> Advice:
    """Return the advice prefix for a port conflict with a host process.

    netproxy never takes over such a port automatically, even after the process has released it.
    """
    if cause.code is not ProblemCode.PORT_HELD:
        return as_advice("if another process is using the port, stop it, or ")
    ports = ",".join(map(str, sorted({*service_ports(node), *_ports(cause)})))
    return (
        "if that process no longer needs the port, assign it to services: "
        + command(
            f"skep node update {node.name} --label-add {SERVICE_PORTS}={ports}",
            "label",
            node.name,
            key=SERVICE_PORTS,
            value=ports,
        )
        + "; or "
    )


def _ports(cause: Cause) -> list[int]:
    return [int(port) for port in re.findall("[0-9]{1,5}", lookup(cause.details, "ports") or "")]


def republish_advice(service: Service, cause: Cause) -> Advice | str:
    """Suggest another port for a published port conflict.

    Returns "" if the service does not publish a fixed port.
    """
    published_ports = {
        port.published: port for port in service.spec.ports if port.published is not None
    }
    affected = [number for number in published_ports if number in _ports(cause)] or list(
        published_ports
    )
    if not affected:
        return ""
    published = affected[0]
    is_free = published < MAX_PORT and published + 1 not in SKEP_PORTS
    alternative = published + 1 if is_free else published - 1
    target = f"{published_ports[published].target}/{published_ports[published].protocol.value}"
    return f", such as {alternative}: " + command(
        f"skep service update {service.name} --publish-rm {published}:{target} "
        f"--publish-add {alternative}:{target}"
    )


def dns_port_advice(service: Service) -> list[str]:
    """Return advice for DNS services, which conflict with the built-in DNS server.

    The built-in server also listens on port 53 in each task's network namespace.
    """
    dns_port = next((port for port in service.spec.ports if port.target == DNS_PORT), None)
    if dns_port is None:
        return []
    published = "" if dns_port.published is None else f"{dns_port.published}:"
    return [
        f"if port {DNS_PORT} is in use, Skep's DNS server is using it: listen on a different port "
        f"and publish that, such as {published}5353/{dns_port.protocol.value}"
    ]


# ---------------------------------------------------------------------- hints for Docker users

_IMAGE = re.compile(r"[a-z0-9][a-z0-9._:/@-]*")
_TASK = re.compile(r"(.+)\.[0-9]+")


def image_as_command_hint(view: ServiceView) -> list[str]:
    """Return a hint if the process engine cannot find a command that looks like an image name."""
    service, run = view.service, view.service.spec.task.run
    words = (*run.command, *run.args)
    is_missing = any(cause.code is ProblemCode.NO_EXECUTABLE for cause in causes(view))
    if not is_missing or len(words) != 1 or not _IMAGE.fullmatch(words[0]):
        return []
    return [
        printable(
            f"if '{words[0]}' is an image, note that the process engine runs commands, not "
            f"images; for example: skep service update {service.name} -- python3 -m http.server"
        )
    ]


def task_as_service_hint(ref: str) -> str:
    """Return a hint if a service reference looks like a task name, or "" otherwise."""
    match = _TASK.fullmatch(ref)
    if match is None:
        return ""
    return (
        f"service '{ref[:80]}' not found; if that is a task name, list the service's tasks: skep "
        f"service ps {match.group(1)[:80]}"
    )
