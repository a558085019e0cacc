"""Flags for `skep network` and `skep ingress`."""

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
    add_parser,
    command,
    docker_details,
    filtered,
    listing,
    report,
    seconds,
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
    name: str | None
    from_task: str | None


def network(network: Subparsers) -> None:
    """Add the commands of `skep network`."""
    _add_create(network)
    text = "add subnets to a network"
    update = command(network, "update", "network.update", NetworkUpdateOptions, text, target)
    update.argument("name", "NETWORK")
    text = "subnet to add, such as 10.1.3.0/24; running tasks can reach it without restarting"
    update.values("--subnet-add", "CIDR", text, required=True)
    ls = command(
        network, "ls", "network.ls", NetworkListOptions, "list networks", listing, target, stale
    )
    filtered(ls, "name= id= label= driver= stack=", ANY_BUT_LABELS)
    inspect = command(
        network,
        "inspect",
        "network.inspect",
        NetworkInspectOptions,
        "display detailed information on one or more networks",
        target,
    )
    docker_details(inspect, "{{.IPAM.Config}}")
    text = "remove one or more unused networks"
    command(network, "rm", "network.rm", NetworkRemoveOptions, text, target, waiting).refs(
        "NETWORK"
    )
    text = "diagnose the networks of all nodes, or one name as a task sees it"
    doctor = command(
        network, "doctor", "network.doctor", NetworkDoctorOptions, text, target, report
    )
    text = (
        "name to resolve and connect to (default: check that all nodes match the managers' state)"
    )
    doctor.argument("name", "SERVICE|NAME", text, nargs="?")
    text = "task that looks up the name, such as web.1, or its ID"
    doctor.value("--from", "TASK", text, dest="from_task")


class NetworkCreateOptions(ClusterOptions):
    """Options for `skep network create`."""

    name: str
    driver: str
    subnet: str
    gateway: str
    internal: bool
    attachable: bool
    label: list[str]
    opt: list[str]


def _add_create(network: Subparsers) -> None:
    create = command(
        network, "create", "network.create", NetworkCreateOptions, "create a network", target
    )
    create.argument("name", "NAME")
    create.add_argument(
        "-d", "--driver", default="overlay", help="network driver (default: overlay)"
    )
    create.value(
        "--subnet",
        "CIDR",
        "subnet in CIDR format, such as 10.1.2.0/24 (default: an unused subnet)",
        default="",
    )
    text = "gateway address, which is not assigned to tasks (default: the first address)"
    create.value("--gateway", "IP", text, default="")
    create.switch("--internal", "restrict external access to the network")
    create.switch(
        "--attachable", "accepted for compatibility with Docker clients; stored, but has no effect"
    )
    create.values("--label", "KEY=VALUE", "set a label on the network")
    create.values(
        "-o --opt",
        "KEY=VALUE",
        "set a driver option: 'encrypted' encrypts traffic between nodes; others have no effect",
    )


class IngressEnableOptions(ClusterOptions, RolloutOptions):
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
    trusted_proxy: list[str]
    set: list[str]


class IngressDisableOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ingress disable`."""


class IngressRetryOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ingress retry`."""


class DomainAddOptions(ClusterOptions, TimedWaitOptions):
    """Options for `skep ingress domain add`."""

    domain: str
    provider: str
    credentials: str
    resolver: list[str]


class DomainRemoveOptions(ClusterOptions):
    """Options for `skep ingress domain rm`."""

    domain: str


class IngressListOptions(ClusterOptions, ListOptions, StaleOptions):
    """Options for `skep ingress ls`."""


def ingress(ingress: Subparsers) -> None:
    """Add the commands of `skep ingress`."""
    text = "run the ingress router on every node, or update its settings"
    enable = command(ingress, "enable", "ingress.enable", IngressEnableOptions, text, target)
    waiting(enable, for_updates=True)
    enable.values("--node", "NODE", "run the router only on this node; can be repeated")
    enable.values(
        "--constraint",
        "EXPRESSION",
        "placement constraint for the router, such as node.role==worker",
    )
    text = "how to run Traefik (default: as before, or docker if all nodes have it)"
    enable.choice("--engine", "process|docker", text)
    text = "path of the Traefik binary on the nodes (default: traefik in PATH)"
    enable.value("--program", "PATH", text)
    enable.value("--image", "NAME", "Traefik image (default: traefik:v3.7)")
    enable.value("--http-port", "PORT", "port for HTTP traffic (default: 80)", type=int, default=80)
    enable.value(
        "--https-port", "PORT", "port for HTTPS traffic (default: 443)", type=int, default=443
    )
    text = (
        "request certificates from this CA and accept its terms of service: 'letsencrypt', "
        "'letsencrypt-staging', or an ACME directory URL"
    )
    enable.value("--certificates", "AUTHORITY", text)
    enable.value("--email", "ADDRESS", "contact address for notices from the CA", default="")
    enable.value("--ca-file", "FILE", "root certificate of a private CA")
    text = "accept X-Forwarded-* headers from this address or network; can be repeated"
    enable.values("--trusted-proxy", "CIDR", text)
    text = "set a Traefik static configuration option, such as accessLog=true"
    enable.values("--set", "NAME=VALUE", text)
    enable.switch("-q --quiet", "suppress progress output")
    text = "remove the ingress router"
    command(ingress, "disable", "ingress.disable", IngressDisableOptions, text, target, waiting)
    text = "retry failed certificate orders now; current certificates stay in use"
    command(ingress, "retry", "ingress.retry", IngressRetryOptions, text, target, waiting)
    text = "list the hosts that the router serves, and any problems"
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
    _domain(add_parser(ingress, "domain", "manage wildcard certificates").add_commands())


def _domain(group: Subparsers) -> None:
    text = "obtain and renew a certificate for a domain and its wildcard, or replace its settings"
    add = command(group, "add", "ingress.add_domain", DomainAddOptions, text, target)
    add.argument("domain", "DOMAIN")
    add.value("--provider", "CODE", "DNS provider, as listed by 'lego dnshelp'", required=True)
    text = "file with the provider's variables as NAME=VALUE lines, or - for stdin"
    add.value("--credentials", "FILE", text, required=True)
    text = "DNS server that resolves the public zone (default: the leader's); can be repeated"
    add.values("--resolver", "IP[:PORT]", text)
    add.switch("-d --detach", "exit immediately instead of waiting")
    add.value("--timeout", "DURATION", "how long to wait (default: 10m)", type=seconds, default=600)
    text = "remove a domain and its credentials; its certificate stays in use until it expires"
    remove = command(group, "rm", "ingress.remove_domain", DomainRemoveOptions, text, target)
    remove.argument("domain", "DOMAIN")
