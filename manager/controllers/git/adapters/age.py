"""Creates age keys. It runs in the sandbox, so that managers never load the libraries for it."""

from __future__ import annotations


def generate_key() -> tuple[str, str]:
    """Return a new identity and its recipient."""
    from skep.stackfile.sops import generate_identity, recipient_of

    identity = generate_identity()
    return identity, recipient_of(identity)
