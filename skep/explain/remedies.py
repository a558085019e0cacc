"""Advice against each kind of problem."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

from skep.domain.address import OWN_PORTS
from skep.domain.base import lookup
from skep.domain.messages.control import ServiceView
from skep.domain.messages.endpoints import SERVICE_PORTS, service_ports
from skep.domain.rows.nodes import Node
from skep.domain.rows.objects import Service
from skep.domain.rows.problems import Cause, ProblemCode
from skep.explain.advice import Advice, as_advice, command, logs_command
from skep.explain.text import printable

PORT_HIGHEST = 65535
DNS_PORT = 53


class Remedy(NamedTuple):
    """A change of a service that can't run: `flags` of its update. `advice` recommends it, `effect`
    says what it does."""

    flags: str
    advice: str
    effect: str


_REMEDIES = {
    ProblemCode.NO_HEALTH_PROGRAM: Remedy(
        "--health-cmd LINE",
        "let its health check use a program that its image has",
        "gives it a health check that its image can run",
    ),
    ProblemCode.NO_PROGRAM: Remedy(
        "-- COMMAND", "name a program that its nodes have", "gives it a program that its nodes have"
    ),
    ProblemCode.NO_IMAGE_PROGRAM: Remedy(
        "-- COMMAND", "name a program that its image has", "gives it a program that its image has"
    ),
    ProblemCode.NO_IMAGE: Remedy(
        "--image IMAGE",
        "push that image to its registry, or name another",
        "gives it an image that its registry has",
    ),
    ProblemCode.WRONG_PLATFORM: Remedy(
        "--image IMAGE",
        "name an image that is made for its nodes",
        "gives it an image that is made for its nodes",
    ),
    ProblemCode.OUT_OF_MEMORY: Remedy(
        "--limit-memory SIZE", "allow it more memory", "allows it more memory"
    ),
    ProblemCode.OUT_OF_PROCESSES: Remedy(
        "--limit-pids N", "allow it more processes", "allows it more"
    ),
}
# Programs that have run, and so may have written something.
_BEGAN = (
    ProblemCode.OTHER,
    ProblemCode.NO_HEALTH_PROGRAM,
    ProblemCode.OUT_OF_MEMORY,
    ProblemCode.OUT_OF_PROCESSES,
)


def remedy(causes: Iterable[Cause | None]) -> Remedy | None:
    """The advice against the first of these causes that has any."""
    return next((_REMEDIES[each.code] for each in causes if each and each.code in _REMEDIES), None)


def never_began(cause: Cause | None) -> bool:
    """Whether a task can't start before its service is changed."""
    return remedy([cause]) is not None and not has_output(cause)


def has_output(cause: Cause | None) -> bool:
    """Whether a failed task may have output."""
    return cause is None or cause.code in _BEGAN


def look(service: str, cause: Cause | None) -> Advice:
    """Advice to change a service, or to look at its output; empty if there is none."""
    found = remedy([cause])
    if found is not None:
        return f"{found.advice}: " + command(f"skep service update {service} {found.flags}")
    return "its output: " + logs_command(service) if has_output(cause) else Advice()


def mend(service: str, cause: Cause | None) -> Advice:
    """Advice to change the spec of a failed update."""
    return look(service, cause) if remedy([cause]) else as_advice("update it to a spec that works")


def causes(view: ServiceView) -> list[Cause]:
    """The causes of a service's problems, and of its last update's failure."""
    update = view.service.update
    failed = [update.cause] if update is not None and update.cause is not None else []
    return [*(problem.cause for problem in view.problems), *failed]


def other_program(node: Node, cause: Cause) -> Advice:
    """Advice about a port that a program of the node has, or had, as the beginning of a sentence:
    netproxy never takes it on its own."""
    if cause.code is not ProblemCode.PORT_HELD:
        return as_advice("if another program holds it, stop that one, or ")
    ports = ",".join(map(str, sorted({*service_ports(node), *_ports(cause)})))
    return (
        "if that program gives up the port for good, let services have it: "
        + command(f"skep node update {node.name} --label-add {SERVICE_PORTS}={ports}")
        + "; or "
    )


def _ports(cause: Cause) -> list[int]:
    return [int(port) for port in re.findall("[0-9]{1,5}", lookup(cause.facts, "ports") or "")]


def republish(service: Service, cause: Cause) -> Advice | str:
    """An example of publishing another port than the one with a problem; "" if no port has a fixed
    number."""
    own = {port.published: port for port in service.spec.ports if port.published is not None}
    meant = [number for number in own if number in _ports(cause)] or list(own)
    if not meant:
        return ""
    published = meant[0]
    is_free = published < PORT_HIGHEST and published + 1 not in OWN_PORTS
    other = published + 1 if is_free else published - 1
    end = f"{own[published].target}/{own[published].protocol.value}"
    return f", such as {other}: " + command(
        f"skep service update {service.name} --publish-rm {published}:{end} "
        f"--publish-add {other}:{end}"
    )


def name_server(service: Service) -> list[str]:
    """Advice for DNS servers: Skep's own one has their port, in each task's namespace too."""
    own = next((port for port in service.spec.ports if port.target == DNS_PORT), None)
    if own is None:
        return []
    published = "" if own.published is None else f"{own.published}:"
    return [
        f"if port {DNS_PORT} is in use, then by Skep's name server: let the service listen on "
        f"another one, and publish that, such as {published}5353/{own.protocol.value}"
    ]


# ---------------------------------------------------------------------- for users of Docker

_IMAGE = re.compile(r"[a-z0-9][a-z0-9._:/@-]*")
_TASK = re.compile(r"(.+)\.[0-9]+")


def not_an_image(view: ServiceView) -> list[str]:
    """A hint for a service whose command may be meant as an image: the process engine has found no
    program of that name."""
    service, run = view.service, view.service.spec.task.run
    words = (*run.command, *run.args)
    is_missing = any(cause.code is ProblemCode.NO_PROGRAM for cause in causes(view))
    if not is_missing or len(words) != 1 or not _IMAGE.fullmatch(words[0]):
        return []
    return [
        printable(
            f"if '{words[0]}' is an image: the process engine runs a command on the node, not an "
            f"image, as in: skep service update {service.name} -- python3 -m http.server"
        )
    ]


def not_a_service(ref: str) -> str:
    """A hint for a task's name where a service's is expected; "" if it can't be one."""
    found = _TASK.fullmatch(ref)
    if found is None:
        return ""
    return (
        f"there is no service '{ref[:80]}'; if that is a task, list the tasks of its service: skep "
        f"service ps {found.group(1)[:80]}"
    )
