"""The child process that makes one delivery. It prints the error, or nothing on success.

Errors from libraries and servers can quote the URL, so they are mapped to fixed messages.
"""

from __future__ import annotations

import contextlib
import io
import json
import logging
import os
import re
import resource
import signal
import sys
from collections.abc import Mapping
from pathlib import Path

import certifi
import requests

TIMEOUT_S = 15.0
# Ends the process if its manager was killed.
LIFETIME_S = 60
# Apprise reads whole responses.
MEMORY_LIMIT_BYTES = 512 << 20
SYSTEM_CERTIFICATES = Path("/etc/ssl/certs/ca-certificates.crt")

_STATUS = re.compile(r"error=([1-5]\d\d)\b")
_SMTP_STATUS = re.compile(r"\(([45]\d\d), b")
_REASONS = (
    ("certificate verify failed", "the server's TLS certificate is not trusted"),
    (r"\[SSL|STARTTLS", "TLS handshake failed"),
    ("Connection refused", "connection refused"),
    (r"\[Errno -\d\]", "the host name could not be resolved"),
    ("timed out", "the connection timed out"),
    ("unreachable|No route", "the host is unreachable"),
    ("Connection (reset|aborted|unexpectedly closed)", "the server closed the connection"),
)


def deliver(action: str, url: str, message: Mapping[str, str]) -> str:
    """Perform "heartbeat", "post", "notify" or "validate". Return the error, or "" on success."""
    if action == "heartbeat":
        return _request("GET", url, None)
    if action == "post":
        # Slack-compatible receivers, such as Mattermost, display the "text" field.
        text = f"{message['title']}\n{message['message']}"
        return _request("POST", url, {**message, "text": text})
    return _notify(url, message if action == "notify" else None)


def _request(method: str, url: str, payload: dict[str, str] | None) -> str:
    try:
        # Following a redirect would turn a POST into a GET, which succeeds without the message.
        with requests.request(
            method, url, json=payload, timeout=TIMEOUT_S, allow_redirects=False, stream=True
        ) as response:
            status = response.status_code
    except (OSError, ValueError) as error:
        return _classify(str(error))
    return "" if status in range(200, 300) else f"the server responded with HTTP status {status}"


def _notify(url: str, message: Mapping[str, str] | None) -> str:
    import apprise

    asset = apprise.AppriseAsset(
        app_id="Skep",
        app_desc="Skep",
        image_url_mask="",
        image_url_logo="",
        async_mode=False,
        http_redirects=False,
    )
    service = apprise.Apprise.instantiate(url, asset=asset)
    if service is None or getattr(service, "invalid_targets", None):
        return "invalid URL"
    if message is None:
        return ""
    # The default of 4 s is too short for mail servers that delay their greeting.
    service.socket_connect_timeout = service.socket_read_timeout = TIMEOUT_S
    output, logger = io.StringIO(), logging.getLogger("apprise")
    handler = logging.StreamHandler(output)
    handler.addFilter(lambda r: r.levelno >= logging.WARNING or "Exception" in str(r.msg)[:20])
    logger.setLevel(logging.DEBUG)
    logger.addHandler(handler)
    try:
        result = apprise.Apprise(service, asset=asset).notify(
            message["message"], message["title"], message["type"], apprise.NotifyFormat.TEXT
        )
    finally:
        logger.removeHandler(handler)
    return "" if result else _classify(output.getvalue())


def _classify(text: str) -> str:
    if status := _STATUS.search(text):
        return f"the server responded with HTTP status {status[1]}"
    if status := _SMTP_STATUS.search(text):
        return f"the server responded with SMTP status {status[1]}"
    reasons = (reason for pattern, reason in _REASONS if re.search(pattern, text))
    return next(reasons, "the message was not accepted; check the credentials and the recipient")


def main() -> int:
    """Run the job from stdin, and return the exit code."""
    signal.alarm(LIFETIME_S)
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_LIMIT_BYTES, MEMORY_LIMIT_BYTES))
    with contextlib.suppress(OSError):
        # Otherwise the child would inherit the manager's protection from the OOM killer.
        Path("/proc/self/oom_score_adj").write_text("1000")
    # By default, HTTPS would ignore the system's CAs, and SMTP would fail without them.
    bundle = str(SYSTEM_CERTIFICATES) if SYSTEM_CERTIFICATES.exists() else certifi.where()
    os.environ.setdefault("REQUESTS_CA_BUNDLE", os.environ.setdefault("SSL_CERT_FILE", bundle))
    try:
        sys.stdout.write(deliver(*json.load(sys.stdin.buffer)))
    except Exception as error:
        sys.stdout.write(f"internal error in the delivery process ({type(error).__name__})")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
