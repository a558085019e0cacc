"""`skep ui`: the cluster's web page, served on this machine for its user, or a link to the page
that managers serve."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import importlib
import os
import secrets
import signal
import socket
import ssl
import sys
import threading
import webbrowser
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

from skep import client
from skep.cli.cluster import session
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.parser.events import UIOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.domain.address import PAGE_PORT, is_loopback, page_url, parse_address
from skep.domain.messages.managers import ManagerRole
from skep.domain.rows.people import FIRST_ADMIN, UserRole
from skep.explain.text import counted
from skep.identity.adapters.credentials import read_note
from skep.ui.accounts import Account
from skep.ui.users import User

# With the same port after a restart, bookmarks go on.
HOST = "127.0.0.1"


class _Links(NamedTuple):
    """The tokens of two links: the printed one, and the one that the browser is started with.

    All users of this machine can read the arguments of a process. The browser's link is therefore
    good once, and only for programs of this process's user.
    """

    printed: str
    browser: str


class _About(NamedTuple):
    """The cluster's name on the page, and the options by which commands reach it."""

    title: str
    at: str


class _OwnDoor:
    """Lets in the user of this process, who listens at `port`."""

    command = "skep ui"

    def __init__(
        self, links: _Links, port: int, user: User, cluster: Cluster, at: str = ""
    ) -> None:
        self.at = at
        self._links = links
        self._port = port
        self._user = user
        self._cluster = cluster
        self._key = secrets.token_hex(16)
        self._is_opened = False

    async def log_in(self, token: str, port: int) -> str | None:
        if _is_same(token, self._links.printed):
            return self._key
        if self._is_opened or not _is_same(token, self._links.browser):
            return None
        # Root could read the key in this process anyway.
        if _owner(port, self._port) not in (0, os.geteuid()):
            return None
        self._is_opened = True
        return self._key

    def user_of(self, key: str, address: str) -> User | None:
        return self._user if _is_same(key, self._key) else None

    def cluster_for(self, user: User) -> Cluster:
        return self._cluster

    def account_for(self, user: User) -> Account:
        return Account()

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        await work


def ui(options: UIOptions) -> None:
    """Serve the page until the user ends it."""
    where, identity = session.access(options)
    if options.link:
        session.run(options, lambda cluster: print_link(cluster, where, identity))
        return
    found = expiry.read(identity)
    if found is not None:
        expiry.check(found, identity)
        expiry.warn(found)
    target = contextfile.target(options)
    title = target.context or (target.cluster if target.managers is None else "cluster")
    sock, links = _bound(options.port), _Links(secrets.token_hex(16), secrets.token_hex(16))
    # What follows "#" stays in the browser: it isn't part of requests.
    address = f"http://{HOST}:{sock.getsockname()[1]}/#login="
    about = _About(title, contextfile.suffix(options))
    # Ctrl-C is how it ends, and no failure.
    with contextlib.suppress(KeyboardInterrupt):
        print(address + links.printed, flush=True)
        note("this page is for you alone; Ctrl-C ends it")
        if not options.no_browser:
            # Its start takes as long as loading what follows.
            threading.Thread(
                target=webbrowser.open, args=(address + links.browser,), daemon=True
            ).start()
        asyncio.run(_serve(where, identity, about, sock, links))


def _is_same(given: str, wanted: str) -> bool:
    """Compares in a time that says nothing about where they differ."""
    return hmac.compare_digest(given.encode(), wanted.encode())


def _owner(port: int, server_port: int) -> int | None:
    """The id of the user whose program has connected from this port, by proc(5)."""
    host = f"{int.from_bytes(socket.inet_aton(HOST), sys.byteorder):08X}"
    ends = [f"{host}:{port:04X}", f"{host}:{server_port:04X}"]
    lines = map(str.split, Path("/proc/net/tcp").read_text().splitlines())
    return next((int(line[7]) for line in lines if line[1:3] == ends), None)


def _bound(port: int | None) -> socket.socket:
    """A socket on loopback. Raises Failure if the port that the user wants is taken."""
    for each in (PAGE_PORT, 0) if port is None else (port,):
        sock = socket.socket()
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            sock.bind((HOST, each))
        except OSError as error:
            sock.close()
            if port is not None:
                raise Failure(f"port {port}: {error.strerror}; choose another by --port") from None
        else:
            # Browsers wait until it is served.
            sock.listen()
            return sock
    raise Failure(f"{HOST} has no free port")


def _user(identity: str) -> User:
    """The user whose certificate this process uses."""
    of = read_note(Path(identity)).identity if identity else None
    if of is None or not of.role.is_person:
        # People who are root on a manager's machine use its identity.
        return User(name=FIRST_ADMIN, role=UserRole.ADMIN)
    return User(name=of.name, role=UserRole(of.role.value))


async def _serve(
    where: tuple[str, ...], identity: str, about: _About, sock: socket.socket, links: _Links
) -> None:
    # The module remembers the process that has loaded it, and commands may run in a fork.
    from skep.client.adapters.grpc import client_env
    from skep.ui.follower import Follower

    env = client_env(identity)
    ended = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, ended.set)
    async with client.connect(where, env=env, deadline_s=session.CALL_DEADLINE_S) as cluster:
        follower = Follower(cluster, env, about.title)
        # The cluster is read while the server is loaded.
        follower.leave(follower.join())
        module = await asyncio.to_thread(importlib.import_module, "skep.ui.adapters.server")
        port = sock.getsockname()[1]
        door = _OwnDoor(links, port, _user(identity), cluster, about.at)
        server = module.Server(env, lambda _: contextlib.nullcontext(follower), door)
        await server.start(sock, frozenset(f"http://{host}:{port}" for host in (HOST, "localhost")))
        await ended.wait()
        await server.close()
        await follower.close()


CONNECT_DEADLINE_S = 2.0
# A manager loads the page when it is first needed.
HANDSHAKE_DEADLINE_S = 10.0


async def print_link(cluster: Cluster, managers: tuple[str, ...], identity: str) -> None:
    """Print a link to the first manager whose page can be reached from here. Raises Failure."""
    rows = (await cluster.managers.snapshot()).managers
    leaders = {row.control_address for row in rows if row.role is ManagerRole.LEADER}
    # The leader has enough to do.
    addresses = sorted(
        (*managers, *(row.control_address for row in rows)), key=leaders.__contains__
    )
    hosts = dict.fromkeys(parse_address(each)[0] for each in addresses)
    for host in hosts:
        fingerprint = await _reach(host, identity)
        if fingerprint is not None:
            break
    else:
        raise Failure(
            f"no manager answers at TCP port {PAGE_PORT} of {', '.join(hosts)}; open it for this "
            "machine, or use 'skep ui', which needs no other port than this command",
            Exit.UNREACHABLE,
        )
    link = await cluster.people.page_link()
    print(f"{page_url(host)}/#login={link.token}", flush=True)
    minutes = counted(link.life_s // 60, "minute")
    note(f"valid for {minutes} and one login, which can do what you can: keep it to yourself")
    if fingerprint:
        note(
            "the browser will warn, since it doesn't know this cluster's certificates; go on only "
            f"if the one that it shows has this SHA-256 fingerprint:\n{fingerprint}"
        )


async def _reach(host: str, identity: str) -> str | None:
    """The fingerprint of the certificate that a manager's page has, "" if it has none, and None if
    the page can't be reached. Raises Failure for what is no manager of this cluster."""
    try:
        async with asyncio.timeout(CONNECT_DEADLINE_S):
            _, writer = await asyncio.open_connection(host, PAGE_PORT)
        if not is_loopback(host):
            context = ssl.create_default_context(cafile=Path(identity) / "ca.pem")
            async with asyncio.timeout(HANDSHAKE_DEADLINE_S):
                await writer.start_tls(context, server_hostname=host)
    except ssl.SSLError as error:
        raise Failure(
            f"{host}:{PAGE_PORT}: this isn't a manager of the cluster: {error.reason or error}"
        ) from None
    except (OSError, TimeoutError):
        return None
    found = writer.get_extra_info("ssl_object")
    digest = "" if found is None else hashlib.sha256(found.getpeercert(True)).hexdigest().upper()
    writer.transport.abort()
    return ":".join(digest[at : at + 2] for at in range(0, len(digest), 2))
