"""Waits until this machine's netproxy works, and explains why if it does not."""

from __future__ import annotations

import asyncio
import contextlib
import time

from skep.api import codec
from skep.discovery.layout import NETPROXY, Layout
from skep.domain.messages.attach import EXIT_REASON_FILE, GetStatusRequest, GetStatusResponse
from skep.domain.rows.datapaths import CheckPathsRequest, PathCheck, PathState
from skep.errors import CallError, ErrorKind, OperationError, Rejected
from skep.netproxy.adapters.options import parse_options
from skep.rpc.transport import GrpcTransport

STATUS, CHECK_PATHS = "skep.v1.Netproxy/GetStatus", "skep.v1.Netproxy/CheckPaths"
# netproxy starts in about a second, but can take much longer on a busy machine.
DEADLINE_S = 60.0
# systemd restarts netproxy after a second, which is enough to recover from a transient failure.
EXIT_GRACE_S = 15.0
# The other nodes need a moment to learn of a new node, and WireGuard retries every five seconds.
PATHS_DEADLINE_S = 30.0
CALL_DEADLINE_S = 5.0
POLL_INTERVAL_S = 0.1


def forget_exit_reason(paths: Layout) -> None:
    """Delete the reason of netproxy's last failure, before it is started again."""
    (paths.netproxy_state / EXIT_REASON_FILE).unlink(missing_ok=True)


def wait_for_netproxy(
    paths: Layout, command: str, *, until_started: bool = False
) -> tuple[str, ...]:
    """Wait until netproxy has applied the cluster's state, and return its remaining problems.

    With `until_started`, wait only until it responds.

    Raises:
        OperationError: netproxy keeps exiting, or is not ready within `DEADLINE_S`. The message
            has netproxy's reason, and tells the user to repeat `command`.
    """
    try:
        parse_options(["--config", str(paths.config_file(NETPROXY))])
        return asyncio.run(_wait(paths, until_started))
    except Rejected as error:
        raise OperationError(
            f"this node is configured, but its netproxy does not work: {error}. See 'journalctl -u "
            f"{NETPROXY}'. Fix the problem and run 'skep {command}' again, or undo the setup with "
            "'skep leave --force'",
            ErrorKind.FAILED,
        ) from None


def wait_for_paths(paths: Layout) -> tuple[str, ...]:
    """Wait until another node responds over the ingress network, and return any warnings.

    Raises:
        OperationError: No node responds within `PATHS_DEADLINE_S`, and a path is known to fail.
    """
    deadline = time.monotonic() + PATHS_DEADLINE_S
    check = PathCheck()
    while time.monotonic() < deadline:
        with contextlib.suppress(CallError):
            check = asyncio.run(_check_paths(paths))
            states = {path.state for path in check.results}
            if not states or states & {PathState.OK, PathState.LOSSY}:
                return check.problems
        time.sleep(POLL_INTERVAL_S)
    if not check.problems:
        return ("no other node has responded yet; run 'skep network doctor' on a manager",)
    raise OperationError(
        f"this node has joined, but cannot exchange traffic with other nodes: {check.problems[0]}. "
        "Fix the problem and run 'skep join' again, or undo the setup with 'skep leave'",
        ErrorKind.UNREACHABLE,
    )


async def _check_paths(paths: Layout) -> PathCheck:
    channel, request = GrpcTransport().channel(paths.attach), codec.encode(CheckPathsRequest())
    try:
        data = await channel.call(CHECK_PATHS, request, deadline_s=CALL_DEADLINE_S)
        return codec.decode(PathCheck, data)
    finally:
        await channel.close()


async def _wait(paths: Layout, until_started: bool) -> tuple[str, ...]:
    started_at = time.monotonic()
    failed_at: float | None = None
    while True:
        status = await _query(paths)
        if status is not None and (until_started or not status.waiting_for):
            return status.problems
        now, reason = time.monotonic(), "" if status else _read_exit_reason(paths)
        failed_at = (failed_at or now) if reason else None
        if now > started_at + DEADLINE_S or (failed_at and now > failed_at + EXIT_GRACE_S):
            silence = f"it does not respond on {paths.attach}"
            raise Rejected(reason or (silence if status is None else status.waiting_for))
        await asyncio.sleep(POLL_INTERVAL_S)


async def _query(paths: Layout) -> GetStatusResponse | None:
    channel = GrpcTransport().channel(paths.attach)
    try:
        data = await channel.call(
            STATUS, codec.encode(GetStatusRequest()), deadline_s=CALL_DEADLINE_S
        )
        return codec.decode(GetStatusResponse, data)
    except CallError:
        return None
    finally:
        await channel.close()


def _read_exit_reason(paths: Layout) -> str:
    with contextlib.suppress(OSError):
        return (paths.netproxy_state / EXIT_REASON_FILE).read_text(errors="replace")
    return ""
