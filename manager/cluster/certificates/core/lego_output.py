"""Turns the output of a failed lego run into a message that any user may read."""

from __future__ import annotations

import base64
import contextlib
import json
import re
from urllib.parse import quote, quote_plus

from skep.domain.rows.domains import IngressDomain

# The first match names the cause.
_CAUSES = (
    ("unrecognized DNS provider", "this build of lego does not include {}; install lego's release"),
    ("credentials information are missing", "the credentials for {} are incomplete"),
    (
        "could not find (the start of authority|zone)|could not determine (the zone|authoritative)"
        "|unexpected response (code|for) '",
        "cannot find the domain's DNS zone; check the domain, its CNAME records and --resolver",
    ),
    ("error presenting token.*(dial tcp|i/o timeout|connection refused)", "cannot reach {}"),
    ("error presenting token", "{} did not create the DNS record; check the credentials"),
    ("time limit exceeded", "the DNS record did not propagate in time"),
    ("urn:ietf:params:acme:error", "the CA rejected the order"),
)
_TIME = r"\d{4}[/-]\d\d[/-]\d\d[ T][\d:.]+\S* "
_BOILERPLATE = re.compile(
    r"Could not obtain certificates:|(error: )?one or more domains had a problem:"
    r"|\[[a-z0-9*.-]+\] |acme: error presenting token: |error presenting token \(\S+\): "
)
# lego 5 lists the failed names on one line, as "[NAME: dns01: PROBLEM] [NAME: dns01: PROBLEM]".
_FIRST_PROBLEM = re.compile(r"had a problem: \[\S+: (?:dns01: )?(.*?)\](?: \[\S+: |$)", re.DOTALL)
# Providers put tokens and signatures into URLs, which Go's errors quote.
_URL_SECRETS = re.compile(r"(?<=://)[^/\s@]+@|\?[^\s\"]+")
_SETTINGS = ("_TIMEOUT", "_INTERVAL", "_TTL")
# Shorter values are redacted only as whole words, because they also occur by chance.
_DISTINCTIVE_LENGTH = 8


def describe_failure(output: str, domain: IngressDomain) -> str:
    """Return the cause of a failure, followed by lego's last message without any credentials."""
    last = _find_last_message(output)
    causes = (cause for pattern, cause in _CAUSES if re.search(pattern, last))
    cause = next(causes, "lego failed").format(domain.provider)
    # The domain and its wildcard usually fail with the same line.
    lines = dict.fromkeys(_BOILERPLATE.sub("", _redact(last, domain)).splitlines())
    detail = " ".join(" ".join(lines).split())
    return f"{cause}: {detail}" if detail else cause


def _find_last_message(output: str) -> str:
    """Return the error in the JSON log of lego 5, or else the last entry in a text log."""
    with contextlib.suppress(ValueError, LookupError, TypeError):
        error = str(json.loads(output.splitlines()[-1])["error"])
        return match[1] if (match := _FIRST_PROBLEM.search(error)) else error
    return re.split(f"(?m)^{_TIME}", output)[-1]


def _redact(text: str, domain: IngressDomain) -> str:
    """Replace each credential, its parts and their usual encodings with the variable's name."""
    names: dict[str, str] = {}
    for name, value in domain.credentials:
        if value and not name.endswith(_SETTINGS):
            parts = re.split(r"[\s,:;\"'@/\\]+", value)
            long_parts = (p for p in parts if len(p) >= _DISTINCTIVE_LENGTH and p not in domain.id)
            for part in (value, *long_parts):
                encoded = base64.b64encode(part.encode()).decode().rstrip("=")
                forms = part, quote(part, safe=""), quote_plus(part), encoded
                names |= dict.fromkeys(forms, f"${name}")
    patterns = (
        re.escape(form) if len(form) >= _DISTINCTIVE_LENGTH else rf"(?<!\w){re.escape(form)}(?!\w)"
        for form in sorted(names, key=len, reverse=True)
    )
    if names:
        text = re.sub("|".join(patterns), lambda match: names[match[0]], text)
    return _URL_SECRETS.sub("", text)
