"""`skep registry ...`."""

from __future__ import annotations

import sys

from skep.cli.cluster import session
from skep.cli.errors import Exit, Failure
from skep.cli.parser.storage import RegistryListOptions, RegistryLoginOptions, RegistryLogoutOptions
from skep.cli.terminal import output, prompt
from skep.cli.views.table import show
from skep.client import Cluster
from skep.domain.messages.files import RegistryView
from skep.explain.text import ago, to_seconds
from skep.listing.fields import Field, Fields


def login(options: RegistryLoginOptions) -> None:
    """Store registry credentials for the nodes to use."""
    if options.password is not None and options.password_stdin:
        raise Failure("--password and --password-stdin are mutually exclusive", Exit.USAGE)
    if options.password_stdin and not options.username:
        raise Failure("--password-stdin requires --username", Exit.USAGE)
    username = options.username or _prompt("Username: ", "--username")
    password = _password(options)

    async def script(cluster: Cluster) -> None:
        view = await cluster.registries.login(options.server, username, password)
        print(view.name)
        output.note(
            f"nodes will log in to {view.name} as {view.username}; the credentials are not "
            "verified until a node requests an image"
        )

    session.run(options, script)


def _prompt(question: str, option: str) -> str:
    if not sys.stdin.isatty():
        raise Failure(f"cannot prompt without a terminal; use {option}", Exit.USAGE)
    print(question, end="", file=sys.stderr, flush=True)
    return sys.stdin.readline().rstrip("\r\n")


def _password(options: RegistryLoginOptions) -> str:
    if options.password is not None:
        output.note(
            "skep: warning: using --password is insecure: it is visible in the process list and "
            "the shell history; use --password-stdin"
        )
        return str(options.password)
    if options.password_stdin:
        # Strip the trailing newline, as Docker does.
        return sys.stdin.read().removesuffix("\n").removesuffix("\r")
    if not sys.stdin.isatty():
        raise Failure("cannot prompt without a terminal; use --password-stdin", Exit.USAGE)
    return prompt.read_password("Password: ")


_FIELDS: Fields[RegistryView] = (
    Field("name", "REGISTRY", lambda view: view.name),
    Field("username", "USERNAME", lambda view: view.username),
    Field("updated", "UPDATED", lambda view: to_seconds(view.updated_at_ns), ago),
    Field("id", "", lambda view: view.id),
)


@session.on_cluster
async def ls(cluster: Cluster, options: RegistryListOptions) -> None:
    """List the registries that have stored credentials."""
    show(await cluster.registries.list(allow_stale=options.stale), _FIELDS, options, key="name")


@session.on_cluster
async def logout(cluster: Cluster, options: RegistryLogoutOptions) -> None:
    """Remove a registry's stored credentials."""
    print((await cluster.registries.logout(options.server)).name)
