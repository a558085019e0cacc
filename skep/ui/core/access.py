"""Host and origin checks that protect the web UI against CSRF and DNS rebinding.

Another site can make a browser send requests to this server, and can point its own hostname at this
machine. It cannot obtain the session key, which every API request needs. As a second defense, the
Host header must be one of ours, and writes and WebSockets must be same-origin.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.base import Struct

# The hash of an empty style sheet. xterm.js creates its style sheets empty.
_EMPTY_STYLE_HASH = "'sha256-47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU='"
# Forbid third-party resources, inline scripts and styles, and framing.
SECURITY_HEADERS: Mapping[str, str] = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src 'self'; style-src 'self' {_EMPTY_STYLE_HASH}; img-src "
        "'self' data:; font-src 'self'; connect-src 'self'; manifest-src 'self'; base-uri 'none'; "
        "form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}


class RequestInfo(Struct, frozen=True, kw_only=True):
    """The request fields used by the access checks. Missing headers are empty strings."""

    method: str
    host: str
    origin: str = ""
    is_websocket: bool = False


def rejection_reason(request: RequestInfo, origins: frozenset[str] | None) -> str:
    """Return the reason for rejecting a request, or "" if it is allowed.

    Args:
        request: The request to check.
        origins: Allowed origins, such as "http://127.0.0.1:7417". If None, any host is allowed, but
            the Origin header must match it.
    """
    host = request.origin.partition("://")[2]
    if origins is not None and request.host not in {
        origin.partition("://")[2] for origin in origins
    }:
        return f"invalid Host header: the web UI is served at {', '.join(sorted(origins))}"
    is_same_origin = host == request.host if origins is None else request.origin in origins
    if request.origin and not is_same_origin:
        return "cross-origin requests are not allowed"
    if not request.origin and (request.is_websocket or request.method not in ("GET", "HEAD")):
        return "missing Origin header"
    return ""
