"""What the attacks have in common."""

from __future__ import annotations

import asyncio
import contextlib
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

import aiohttp

from skep.client import ClientError, Cluster, connect

# Failed writes are counted with this latency.
DEADLINE_S = 10.0
SETUP_S = 60.0
VICTIM, ATTACKER, VIEWER = "eve", "dora", "vera"
HTTP_PORT = 8180

Send = Callable[[], Awaitable[object]]
Receive = Callable[[], Awaitable[object]]
Start = Callable[[], Awaitable[Receive]]
"""Opens a stream, waits for its first message, and returns a function that receives the next."""


@dataclass(frozen=True)
class Attacker:
    """The context of an attack, which runs until its process is killed."""

    managers: tuple[str, ...]
    home: Path
    """The directory that has each user's identity."""
    routers: tuple[str, ...]
    """The IP addresses of the ingress routers."""
    divisor: int
    """The size of the attack is divided by this number."""
    has_engine: bool
    """Whether a node can run containers."""
    report_started: Callable[[str], None]
    """Call this once setup is complete, with a summary of what the cluster has accepted."""

    def connect(self, user: str = ATTACKER) -> Cluster:
        """Return a client for a user."""
        return connect(self.managers, identity=str(self.home / user), deadline_s=DEADLINE_S)


def write_stack(directory: Path, name: str, **services: Mapping[str, object]) -> Path:
    """Write a stack file with process services in a new project directory, and return its path."""
    path = directory / f"project-{name}" / "stack.yaml"
    path.parent.mkdir(exist_ok=True)
    specs = {key: {"user": "nobody", **service} for key, service in services.items()}
    path.write_text(json.dumps({"name": name, "x-engine": "process", "services": specs}))
    return path


async def hold_open(start: Start, receive: Receive | BaseException) -> None:
    """Read a stream, and reopen it whenever it is rejected or closed."""
    while True:
        with contextlib.suppress(ClientError):
            if isinstance(receive, BaseException):
                receive = await start()
            while await receive() is not None:
                pass
        await asyncio.sleep(1.0)
        receive = ClientError("stream closed")


async def attempt(send: Send) -> str:
    """Send a request and return a description of its outcome."""
    try:
        await send()
    except aiohttp.ClientResponseError as error:
        return f"HTTP {error.status}"
    except (ClientError, aiohttp.ClientError, TimeoutError) as error:
        return type(error).__name__
    return "accepted"


async def repeat(send: Send) -> None:
    """Send a request forever."""
    while True:
        await attempt(send)
