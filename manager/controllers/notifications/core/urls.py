"""Validates channel URLs. Errors never quote a URL, because any part of it can be a secret."""

from __future__ import annotations

import re
from urllib.parse import unquote, urlsplit

from skep.domain.rows.notifications import HEARTBEAT
from skep.errors import Rejected

URL_LIMIT = 2048
WEBHOOK = "webhook"
HTTP_SCHEMES = ("http", "https")

# Apprise has many more schemes, including some that act on the local machine.
_KINDS = {
    **dict.fromkeys((*HTTP_SCHEMES, "json", "jsons", "form", "forms"), WEBHOOK),
    **dict.fromkeys(("mailto", "mailtos"), "email"),
    **dict.fromkeys(("ntfy", "ntfys"), "ntfy"),
    "slack": "slack",
    "discord": "discord",
    "tgram": "telegram",
}
_HOSTS = {
    "hooks.slack.com": "slack",
    "discord.com": "discord",
    "discordapp.com": "discord",
    "ntfy.sh": "ntfy",
}
# These Apprise options read the manager's files, or can report a failed delivery as successful.
_UNSUPPORTED_OPTION = re.compile(r"[?&;]\s*(template|pgp|wkd|optional|redirect)\w*\s*=", re.I)


def classify_url(url: str, *, heartbeat: bool = False) -> str:
    """Return the kind of channel that a URL refers to.

    Raises:
        Rejected: The URL is malformed, or has an unsupported scheme or option.
    """
    if len(url) > URL_LIMIT or not url.isprintable() or " " in url:
        raise _invalid(f"must have at most {URL_LIMIT} characters and no whitespace")
    scheme, _, rest = url.partition("://")
    schemes = HTTP_SCHEMES if heartbeat else sorted(_KINDS)
    if scheme not in schemes or not rest:
        raise _invalid(f"must start with one of {', '.join(f'{name}://' for name in schemes)}")
    kind = _HOSTS.get(_parse_host(url), WEBHOOK) if scheme in HTTP_SCHEMES else _KINDS[scheme]
    if heartbeat:
        return HEARTBEAT
    if uses_apprise(kind, url) and (option := _UNSUPPORTED_OPTION.search(unquote(url))):
        raise _invalid(f"the {option[1].lower()} option is not supported; remove it")
    return kind


def uses_apprise(kind: str, url: str) -> bool:
    """Return whether Apprise interprets a URL. Otherwise it is requested as written."""
    return kind not in (WEBHOOK, HEARTBEAT) or url.partition(":")[0] not in HTTP_SCHEMES


def _parse_host(url: str) -> str:
    try:
        parts = urlsplit(url)
        host = parts.hostname if parts.port != 0 else None
    except ValueError:
        host = None
    if not host:
        raise _invalid("has an invalid host or port")
    return host


def _invalid(reason: str) -> Rejected:
    return Rejected(f"url: {reason}", field="url")
