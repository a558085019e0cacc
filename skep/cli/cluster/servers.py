"""The questions and the progress display of the commands that work on servers over SSH."""

from __future__ import annotations

import asyncio
import contextlib
import sys
from collections.abc import Collection, Iterator, Sequence
from ipaddress import IPv4Address
from typing import NamedTuple

from skep.cli.context import contextfile
from skep.cli.errors import Exit, Failure
from skep.cli.options import ClusterOptions
from skep.cli.parser.cluster import UpgradeOptions
from skep.cli.terminal import output, prompt
from skep.client import Cluster
from skep.domain.address import is_public
from skep.errors import ErrorKind, OperationError
from skep.explain.text import printable
from skep.machine.packages import PackageFile
from skep.machine.remote import facts, firewall, setup, sources, ssh
from skep.machine.remote.facts import Facts
from skep.machine.remote.setup import Package
from skep.ssh import Destination, Tunnel, is_address, parse_address

# The route to this address identifies a server's main interface.
_EXTERNAL_ADDRESS = "192.0.2.1"
_WARNING_PREFIX = "skep: warning: "
# The progress of `skep init` and `skep join`, which arrives when they have finished.
_PROGRESS_PREFIXES = ("initializing ", "joining ", "waiting ")


class Server(NamedTuple):
    """A machine with an open SSH session."""

    host: ssh.Host
    facts: Facts


class Opening(NamedTuple):
    """The firewall rules that a node needs. `server` is None if it is not reachable over SSH."""

    name: str
    rules: firewall.Rules
    server: Server | None


def list_known(options: ClusterOptions) -> list[Tunnel]:
    """Return the servers that the selected context reaches over SSH."""
    return list(map(parse_address, filter(is_address, contextfile.target(options).managers or ())))


async def connect(
    stack: contextlib.AsyncExitStack,
    destination: Destination,
    toward: str = "",
    *,
    accept_new_key: bool = False,
) -> Server:
    """Log in to a server until `stack` is closed, and gather its facts. Raises OperationError."""
    host = await stack.enter_async_context(ssh.log_in(destination, accept_new_key=accept_new_key))
    with _show(f"{host.name}: checking the server"):
        return Server(host, await setup.gather_facts(host, toward or _EXTERNAL_ADDRESS))


def check(server: Server, given: PackageFile | None, releases: Collection[str]) -> Package | None:
    """Describe a server, check that it can become a node, and return what to install on it.

    Raises:
        OperationError: It cannot. The error lists every problem.
    """
    name, release = server.host.name, server.facts.release
    output.note(f"{name}: {facts.describe(server.facts)}")
    package = setup.select_package(server.facts, given, releases)
    if problems := facts.problems(server.facts, package):
        first, *others = (f"{name}: {problem}" for problem in problems)
        raise OperationError(first, ErrorKind.REFUSED, others=tuple(others))
    if server.facts.is_node and given is not None and given.release != release:
        output.note(
            f"{name} is already a node and stays on Skep {release}; use 'skep upgrade' to change "
            "its version"
        )
    return package


def note_nat(server: Server, benefit: str) -> None:
    """Suggest --public-addr if SSH reaches a server at a public address that it does not have.

    This is only a hint: the router may forward nothing but SSH, or the nodes may share a network.
    """
    own, dialed = server.facts.address, ssh.resolve_ipv4(server.host.destination)
    if not (own and dialed) or is_public(own) or not is_public(dialed):
        return
    if not any(
        row.is_local and IPv4Address(dialed) in row.destination for row in server.facts.routes
    ):
        output.note(
            f"skep: note: {dialed} is translated (NAT), so the node uses its private address, "
            f"{own}. If all ports are forwarded, add '--public-addr {dialed}', so that {benefit}"
        )


async def become_root(server: Server) -> None:
    """Set up sudo if it is needed, prompting for a password. Raises OperationError."""
    await server.host.become_root(server.facts.uid, _ask_password)


def _ask_password(question: str) -> str | None:
    return prompt.read_password(question) if sys.stdin.isatty() else None


def _confirm(question: str, *, yes: bool) -> bool:
    if yes:
        return True
    if not sys.stdin.isatty():
        raise Failure(f"{question} Cannot prompt without a terminal; use --yes", Exit.USAGE)
    return prompt.is_confirmed(question)


def confirm_docker(server: Server, *, yes: bool) -> bool:
    """Return whether to install Docker. Raises Failure if that needs a prompt, but none works."""
    name = server.host.name
    question = f"{name} has no container engine. Install the distribution's Docker?"
    if facts.can_install_docker(server.facts) and _confirm(question, yes=yes):
        return True
    if not (server.facts.docker or server.facts.is_node):
        output.warn(
            f"{name} cannot run containers until you set up Docker or Podman for Skep; see "
            "docs/guides/container-engines.md"
        )
    return False


async def open_firewalls(openings: Sequence[Opening], *, yes: bool) -> None:
    """Offer to add the rules to ufw and firewalld, and print what is left to the user.

    Raises:
        Failure: A prompt is needed, but there is no terminal.
        OperationError: A rule cannot be added.
    """
    active = [(row, row.server) for row in openings if row.server and row.server.facts.firewall]
    output.note("Every firewall, including your provider's, must admit:")
    for row in openings:
        output.note(f"  on {row.name}: {firewall.describe(row.rules)}")
    for row in openings:
        if row.server is None and active:
            output.note(f"This context cannot reach {row.name} over SSH.")
            for kind in sorted({server.facts.firewall for _, server in active}):
                _print_commands(row, kind)
    if not active:
        return
    names = " and ".join(f"{server.facts.firewall} on {row.name}" for row, server in active)
    extras = ", including HTTP and HTTPS, and the traffic of tasks"
    has_new = any(row.rules.is_new for row, _ in active)
    question = f"Allow these ports{extras if has_new else ''} in {names}?"
    if any(server.facts.firewall == firewall.FIREWALLD for _, server in active):
        question += " Reloading firewalld discards its rules that are not permanent."
    if not _confirm(question, yes=yes):
        for row, server in active:
            _print_commands(row, server.facts.firewall, server.facts.zone)
        return
    for _, server in active:
        await become_root(server)
    for row, server in active:
        commands = firewall.list_commands(server.facts.firewall, row.rules, server.facts.zone)
        with step(server, f"adding rules to {server.facts.firewall}"):
            await setup.add_firewall_rules(server.host, commands)


def _print_commands(opening: Opening, kind: str, zone: str = "") -> None:
    output.note(f"For {kind} on {opening.name}, run as root:")
    for command in firewall.list_commands(kind, opening.rules, zone):
        output.note(f"    {command}")


@contextlib.contextmanager
def step(server: Server, text: str) -> Iterator[None]:
    """Announce a step that changes a server, and say how to resume if it is interrupted."""
    output.note(f"{server.host.name}: {text}")
    try:
        yield
    except asyncio.CancelledError:
        output.note("to resume, run this command again")
        raise


@contextlib.contextmanager
def _show(text: str) -> Iterator[None]:
    """Display a line on a terminal until the block ends."""
    progress = output.Progress(quiet=not output.can_redraw())
    progress.update(text)
    try:
        yield
    finally:
        progress.done()


async def install(server: Server, package: Package | None, *, with_docker: bool) -> None:
    """Install Skep and Docker as requested. Raise OperationError on failure."""
    if isinstance(package, PackageFile):
        size = f"{len(package.data) / 1e6:.0f} MB"
        with step(server, f"copying and installing Skep {package.release} ({size})"):
            await setup.install(server.host, package)
    elif package is not None:
        path = await _build(server, package)
        with step(server, f"installing Skep {package.release}"):
            await setup.install(server.host, path)
    if with_docker:
        with step(server, "installing Docker"):
            await setup.install_docker(server.host)


async def _build(server: Server, bundle: sources.SourceBundle) -> str:
    with step(server, f"building Skep {bundle.release} from source, which can take a few minutes"):
        return await setup.build(server.host, bundle)


def relay_warnings(server: Server, result: ssh.Result) -> None:
    """Print the warnings and notes of a `skep` command that ran on the server."""
    for line in map(printable, result.stderr.splitlines()):
        if line.startswith(_WARNING_PREFIX):
            output.warn(f"{server.host.name}: {line.removeprefix(_WARNING_PREFIX)}")
        elif line and not line.startswith(_PROGRESS_PREFIXES):
            output.note(f"{server.host.name}: {line}")


async def build_packages(cluster: Cluster, options: UpgradeOptions) -> list[PackageFile]:
    """Build this client's clone on one server for each architecture of the nodes to upgrade.

    Raises:
        Failure: The context reaches no server with one of the architectures over SSH.
        OperationError: There is no clone, or a build failed.
    """
    nodes = [await cluster.nodes.get(ref) for ref in options.nodes] or await cluster.nodes.list()
    missing = {node.description.arch for node in nodes} - {""}
    async with contextlib.AsyncExitStack() as stack:
        builders = []
        for destination, _ in list_known(options):
            try:
                server = await connect(stack, destination) if missing else None
            except OperationError as error:
                output.warn(str(error))
                continue
            if server is not None and server.facts.arch and server.facts.machine in missing:
                missing.remove(server.facts.machine)
                await become_root(server)
                builders.append(server)
        if missing or not builders:
            raise Failure(
                "cannot build the package, because this context reaches no Debian or Ubuntu node"
                f"{''.join(f' ({arch})' for arch in sorted(missing))} over SSH; build it with "
                "'make package', and specify it with --package",
                Exit.USAGE,
            )
        bundle, packages = sources.pack(sources.find_sources()), []
        for server in builders:
            path = await _build(server, bundle)
            with step(server, "downloading the package"):
                data = await setup.download(server.host, path)
            packages.append(PackageFile(bundle.release, server.facts.arch, data))
        return packages
