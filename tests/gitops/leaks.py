"""Searches what a cluster has shown or written for secrets, also in encoded form."""

from __future__ import annotations

import base64
import json
import urllib.parse
from collections.abc import Iterable, Mapping


def list_encodings(secret: str) -> set[bytes]:
    """Return what a text must contain if it has the secret, possibly inside a longer value."""
    data, quoted = secret.encode(), urllib.parse.quote(secret, safe="")
    texts = (secret, quoted, quoted.lower(), urllib.parse.quote(secret), json.dumps(secret)[1:-1])
    forms = {text.encode() for text in (*texts, data.hex(), data.hex().upper())}
    for offset in range(3):
        # Only whole groups of three bytes are encoded independently of their neighbors.
        groups = data[offset : offset + (len(data) - offset) // 3 * 3]
        forms |= {base64.b64encode(groups), base64.urlsafe_b64encode(groups)}
    return forms


def find_leaks(sources: Mapping[str, bytes], secrets: Iterable[str]) -> dict[str, bytes]:
    """Return an excerpt of each source that contains a secret."""
    forms = {form for secret in secrets for form in list_encodings(secret)}
    return {
        name: content[max(0, start - 200) : start + 200]
        for name, content in sources.items()
        for form in forms
        if (start := content.find(form)) >= 0
    }
