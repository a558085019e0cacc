"""`skep ui`: serves the web UI locally, or prints a login link for the managers' web UI."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import hmac
import importlib
import os
import secrets
import socket
import ssl
import tempfile
import threading
import webbrowser
from collections.abc import Awaitable
from pathlib import Path
from typing import NamedTuple

from skep import client, portability, ssh
from skep.cli.cluster import session
from skep.cli.context import contextfile, expiry
from skep.cli.errors import Exit, Failure
from skep.cli.parser.events import UIOptions
from skep.cli.terminal.output import note
from skep.client import Cluster
from skep.discovery.contexts import Target
from skep.domain.address import (
    PUBLIC_LISTENERS_HINT,
    WEB_UI_PORT,
    is_loopback,
    parse_address,
    web_ui_url,
)
from skep.domain.identity import IssuedIdentity
from skep.domain.messages.managers import ManagerRole
from skep.domain.rows.users import FIRST_ADMIN, UserRole
from skep.explain.text import pluralize
from skep.identity.adapters.credentials import read_identity_metadata, write_identity
from skep.ui.accounts import Account, LoginUrl
from skep.ui.users import User

# A fixed address keeps bookmarks working across restarts.
HOST = "127.0.0.1"
_OPEN_MANUALLY = "open this link in a browser, and do not share it"


class _Links(NamedTuple):
    """Login tokens for the printed URL and for the browser launch URL.

    Process arguments are visible to all local users. The browser token is therefore single-use, and
    only valid for processes that run as the current user.
    """

    printed: str
    browser: str


class _ClusterInfo(NamedTuple):
    """The cluster's title in the web UI, the CLI flags that select it, and its managers."""

    title: str
    cluster_flags: str
    addresses: tuple[str, ...]


class _LocalAccount(Account):
    """An account without limits. `addresses` are the managers that this process connects to."""

    def __init__(self, addresses: tuple[str, ...]) -> None:
        self._addresses = addresses

    async def create_login_link(self, issued: IssuedIdentity, key: bytes) -> LoginUrl:
        """Return a link to a manager's web UI, because this server admits only one user."""
        from skep.client.adapters.grpc import client_env

        # The transport reads its credentials from a directory.
        with tempfile.TemporaryDirectory(dir=os.environ.get("XDG_RUNTIME_DIR")) as directory:
            write_identity(Path(directory), issued, key)
            env, deadline_s = client_env(directory), session.CALL_DEADLINE_S
            async with client.connect(self._addresses, env=env, deadline_s=deadline_s) as cluster:
                link, info = await cluster.users.create_login_link(), await cluster.info()
        if not (host := info.cluster.find_web_ui_host(info.managers or self._addresses)):
            raise ConnectionRefusedError(f"port {WEB_UI_PORT} is closed: {PUBLIC_LISTENERS_HINT}")
        return LoginUrl(f"{web_ui_url(host)}/#login={link.token}", link.lifetime_s)


class _LocalAuthenticator:
    """Authenticates only the OS user that runs this process. `port` is the listening port."""

    command = "skep ui"

    def __init__(
        self, links: _Links, port: int, user: User, cluster: Cluster, info: _ClusterInfo
    ) -> None:
        self.at = info.cluster_flags
        self._account = _LocalAccount(info.addresses)
        self._links = links
        self._port = port
        self._user = user
        self._cluster = cluster
        self._key = secrets.token_hex(16)
        self._is_opened = False

    async def log_in(self, token: str, port: int) -> str | None:
        if _tokens_match(token, self._links.printed):
            return self._key
        if self._is_opened or not _tokens_match(token, self._links.browser):
            return None
        # Root could read the key from this process anyway.
        if portability.read_peer_uid(HOST, port, self._port) not in (0, portability.get_user_id()):
            return None
        self._is_opened = True
        return self._key

    def user_of(self, key: str, address: str) -> User | None:
        return self._user if _tokens_match(key, self._key) else None

    def cluster_for(self, user: User) -> Cluster:
        return self._cluster

    def account_for(self, user: User) -> Account:
        return self._account

    async def attend(self, user: User, work: Awaitable[None]) -> None:
        await work


def ui(options: UIOptions) -> None:
    """Serve the web UI until interrupted."""
    addresses, identity = session.access(options)
    if options.link:
        session.run(options, lambda cluster: print_link(cluster, addresses, identity))
        return
    credentials = expiry.read(identity)
    if credentials is not None:
        expiry.check(credentials, identity)
        expiry.warn(credentials)
    target = contextfile.target(options)
    title = target.cluster if target.managers is None else ""
    sock, links = _listen(options.port), _Links(secrets.token_hex(16), secrets.token_hex(16))
    # The URL fragment stays in the browser and is not sent with requests.
    address = f"http://{HOST}:{sock.getsockname()[1]}/#login="
    info = _ClusterInfo(title, contextfile.cluster_flags(options), addresses)
    # Ctrl-C is the normal way to stop the server.
    with contextlib.suppress(KeyboardInterrupt):
        print(address + links.printed, flush=True)
        # Only Linux reports the user at the other end of a connection; see `_Links`.
        action = "do not share this link" if portability.IS_LINUX else _OPEN_MANUALLY
        note(f"{action}; press Ctrl-C to stop")
        if portability.IS_LINUX and not options.no_browser:
            # Launch the browser concurrently, because it takes as long to start as the server.
            threading.Thread(
                target=webbrowser.open, args=(address + links.browser,), daemon=True
            ).start()
        asyncio.run(_serve(target, identity, info, sock, links))


def _tokens_match(actual: str, expected: str) -> bool:
    """Compare two tokens in constant time."""
    return hmac.compare_digest(actual.encode(), expected.encode())


def _listen(port: int | None) -> socket.socket:
    """Return a listening loopback socket. Raises Failure if the requested port is in use."""
    for candidate in (WEB_UI_PORT, 0) if port is None else (port,):
        sock = socket.socket()
        portability.allow_rebinding(sock)
        try:
            sock.bind((HOST, candidate))
        except OSError as error:
            sock.close()
            if port is not None:
                raise Failure(
                    f"cannot listen on port {port}: {error.strerror}; choose another with --port"
                ) from None
        else:
            # Connections queue up until the server starts.
            sock.listen()
            return sock
    raise Failure(f"no free port on {HOST}")


def _user(identity: str) -> User:
    """Return the user identified by this process's certificate."""
    subject = read_identity_metadata(Path(identity)).identity if identity else None
    if subject is None or not subject.role.is_user:
        # Root on a manager's machine uses the manager's identity.
        return User(name=FIRST_ADMIN, role=UserRole.ADMIN)
    return User(name=subject.name, role=UserRole(subject.role.value))


async def _serve(
    target: Target, identity: str, info: _ClusterInfo, sock: socket.socket, links: _Links
) -> None:
    # Import lazily, because the module records the ID of the importing process and commands may run
    # in a forked child.
    from skep.client.adapters.grpc import client_env
    from skep.ui.follower import Follower

    env = client_env(identity)
    stop = asyncio.Event()
    async with contextlib.AsyncExitStack() as stack:
        stack.enter_context(portability.handle_signals({"SIGINT": stop.set, "SIGTERM": stop.set}))
        cluster = await stack.enter_async_context(
            client.connect(info.addresses, env=env, deadline_s=session.CALL_DEADLINE_S)
        )
        follower = Follower(cluster, env, info.title)
        # Read the cluster state while the server module loads.
        follower.leave(follower.join())
        module = await asyncio.to_thread(importlib.import_module, "skep.ui.adapters.server")
        port = sock.getsockname()[1]
        authenticator = _LocalAuthenticator(links, port, _user(identity), cluster, info)
        server = module.Server(env, lambda _: contextlib.nullcontext(follower), authenticator)
        await server.start(sock, frozenset(f"http://{host}:{port}" for host in (HOST, "localhost")))
        await stop.wait()
        session.record_failover(target, cluster)
        await server.close()
        await follower.close()


CONNECT_DEADLINE_S = 2.0
# A manager loads the web UI on first use.
HANDSHAKE_DEADLINE_S = 10.0


async def print_link(cluster: Cluster, managers: tuple[str, ...], identity: str) -> None:
    """Print a login link for the first manager with a reachable web UI. Raises Failure."""
    rows = (await cluster.managers.snapshot()).managers
    leaders = {row.control_address for row in rows if row.role is ManagerRole.LEADER}
    # Prefer followers, to reduce the load on the leader.
    addresses = sorted(
        (*managers, *(row.control_address for row in rows)), key=leaders.__contains__
    )
    # A browser cannot use an SSH tunnel.
    hosts = dict.fromkeys(parse_address(at)[0] for at in addresses if not ssh.is_address(at))
    for host in hosts:
        fingerprint = await _fetch_fingerprint(host, identity)
        if fingerprint is not None:
            break
    else:
        is_allowed = (await cluster.info()).cluster.listens_publicly
        hint = "" if is_allowed else f"; {PUBLIC_LISTENERS_HINT}"
        raise Failure(
            f"cannot connect to TCP port {WEB_UI_PORT} on {', '.join(hosts)}; open that port to "
            f"this machine, or run 'skep ui', which needs no additional port{hint}",
            Exit.UNREACHABLE,
        )
    link = await cluster.users.create_login_link()
    print(f"{web_ui_url(host)}/#login={link.token}", flush=True)
    minutes = pluralize(link.lifetime_s // 60, "minute")
    note(
        f"this link is valid for {minutes} and a single login with your permissions; do not share "
        "it"
    )
    if fingerprint:
        note(
            "the browser will show a warning, because it does not trust this cluster's CA; "
            f"continue only if the certificate has this SHA-256 fingerprint:\n{fingerprint}"
        )


async def _fetch_fingerprint(host: str, identity: str) -> str | None:
    """Return the certificate fingerprint of a manager's web UI.

    The result is "" if it does not use TLS, and None if it is unreachable. Raises Failure if the
    server is not a manager of this cluster.
    """
    try:
        async with asyncio.timeout(CONNECT_DEADLINE_S):
            _, writer = await asyncio.open_connection(host, WEB_UI_PORT)
        if not is_loopback(host):
            context = ssl.create_default_context(cafile=Path(identity) / "ca.pem")
            async with asyncio.timeout(HANDSHAKE_DEADLINE_S):
                await writer.start_tls(context, server_hostname=host)
    except ssl.SSLError as error:
        raise Failure(
            f"{host}:{WEB_UI_PORT} is not a manager of this cluster: {error.reason or error}"
        ) from None
    except (OSError, TimeoutError):
        return None
    ssl_object = writer.get_extra_info("ssl_object")
    digest = (
        ""
        if ssl_object is None
        else hashlib.sha256(ssl_object.getpeercert(True)).hexdigest().upper()
    )
    writer.transport.abort()
    return ":".join(digest[index : index + 2] for index in range(0, len(digest), 2))
