"""How tasks are reached: `skep network` and `skep ingress`."""

from __future__ import annotations

from skep.cli.options import (
    ClusterOptions,
    FilterOptions,
    InspectOptions,
    ListOptions,
    RolloutOptions,
    StaleOptions,
    TimedWaitOptions,
)
from skep.cli.parser.options import (
    ANY_BUT_LABELS,
    Subparsers,
    command,
    docker_details,
    filtered,
    listing,
    report,
    stale,
    target,
    waiting,
)


class NetworkUpdateOptions(ClusterOptions):
    """Options for `skep network update`."""

    name: str
    subnet_add: list[str]


class NetworkListOptions(ClusterOptions, ListOptions, FilterOptions, StaleOptions):
    """Options for `skep network ls`."""


class NetworkInspectOptions(InspectOptions):
    """Options for `skep network inspect`."""


class NetworkRemoveOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep network rm`."""

    refs: list[str]


class NetworkDoctorOptions(ClusterOptions):
    """Options for `skep network doctor`."""

    format: str


class NetworkWhyOptions(ClusterOptions):
    """Options for `skep network why`."""

    format: str
    name: str
    from_task: str


def network(network: Subparsers) -> None:
    """Add the commands of `skep network`."""
    _add_create(network)
    text = "give a network more addresses"
    update = command(network, "update", "network.update", NetworkUpdateOptions, text, target)
    update.argument("name", "NETWORK")
    text = "a further subnet, such as 10.1.3.0/24; running tasks reach it"
    update.values("--subnet-add", "CIDR", text, required=True)
    ls = command(
        network, "ls", "network.ls", NetworkListOptions, "list networks", listing, target, stale
    )
    filtered(ls, "name= id= label= driver= stack=", ANY_BUT_LABELS)
    inspect = command(
        network, "inspect", "network.inspect", NetworkInspectOptions, "show whole networks", target
    )
    docker_details(inspect, "{{.IPAM.Config}}")
    text = "remove networks that nothing uses"
    command(network, "rm", "network.rm", NetworkRemoveOptions, text, target, waiting).refs(
        "NETWORK"
    )
    text = "check that every node's networks match the managers' state"
    command(network, "doctor", "network.doctor", NetworkDoctorOptions, text, target, report)
    text = "show how a name resolves for a task, and whether it can be reached"
    why = command(network, "why", "network.why", NetworkWhyOptions, text, target, report)
    why.argument("name", "SERVICE|NAME", "the name, as the task would look it up")
    text = "the task that looks it up: a name such as web.1, or an id"
    why.value("--from", "TASK", text, dest="from_task", required=True)


class NetworkCreateOptions(ClusterOptions):
    """Options for `skep network create`."""

    name: str
    driver: str
    subnet: str
    gateway: str
    internal: bool
    attachable: bool
    encrypted: bool
    label: list[str]
    opt: list[str]


def _add_create(network: Subparsers) -> None:
    create = command(
        network, "create", "network.create", NetworkCreateOptions, "create a network", target
    )
    create.argument("name", "NAME")
    create.add_argument("-d", "--driver", default="overlay", help="default: overlay")
    create.value("--subnet", "CIDR", "such as 10.1.2.0/24 (default: a free one)", default="")
    text = "an address that no task gets (default: the first)"
    create.value("--gateway", "IP", text, default="")
    create.switch("--internal", "no access to anything outside of the network")
    create.switch("--attachable", "only stored and shown, as Docker's clients expect it")
    create.switch("--encrypted", "encrypt traffic between nodes")
    create.values("--label", "KEY=VALUE")
    create.values("-o --opt", "KEY=VALUE", "a driver option: 'encrypted'; others are only stored")


class IngressEnableOptions(ClusterOptions, TimedWaitOptions, RolloutOptions):
    """Options for `skep ingress enable`."""

    node: list[str]
    constraint: list[str]
    engine: str | None
    program: str | None
    image: str | None
    http_port: int
    https_port: int
    certificates: str | None
    email: str
    ca_file: str | None
    set: list[str]


class IngressDisableOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ingress disable`."""


class IngressListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep ingress ls`."""


def ingress(ingress: Subparsers) -> None:
    """Add the commands of `skep ingress`."""
    text = "run the router on every node, or change how it runs"
    enable = command(
        ingress, "enable", "ingress.enable", IngressEnableOptions, text, target, waiting
    )
    enable.values("--node", "NODE", "run it only on these nodes")
    enable.values("--constraint", "EXPRESSION", "run it only there, such as node.role==worker")
    text = "run Traefik as a process (default), or in a container"
    enable.choice("--engine", "process|docker", text)
    text = "Traefik's path on the nodes (default: traefik in PATH)"
    enable.value("--program", "PATH", text)
    enable.value("--image", "NAME", "Traefik's image (default: traefik:v3.7)")
    enable.value("--http-port", "PORT", "default: 80", type=int, default=80)
    enable.value("--https-port", "PORT", "default: 443", type=int, default=443)
    text = (
        "order certificates there, and accept its terms: 'letsencrypt', 'letsencrypt-staging', or "
        "the URL of an ACME directory"
    )
    enable.value("--certificates", "AUTHORITY", text)
    enable.value("--email", "ADDRESS", "where the authority may send warnings", default="")
    enable.value("--ca-file", "FILE", "the root certificate of a private authority")
    text = "a setting of Traefik's static configuration, such as accessLog=true"
    enable.values("--set", "NAME=VALUE", text)
    enable.switch("-q --quiet", "print no progress")
    text = "stop the router"
    command(ingress, "disable", "ingress.disable", IngressDisableOptions, text, target, waiting)
    text = "list the hosts that the router serves, and what is wrong"
    command(
        ingress,
        "ls",
        "ingress.ls",
        IngressListOptions,
        text,
        listing,
        target,
        stale,
        aliases=("status",),
    )
