"""Tests for the signed, expiring session keys of browsers."""

from __future__ import annotations

from skep.domain.rows.users import WebLogin
from skep.manager.api.webui.login import SESSION_LIFETIME_NS, derive_secret, new_key, read_key

LOGIN = WebLogin(uri="spiffe://c1/viewer/vera", serial="a1", key="b2", expires_at_ns=5)
SECRET = derive_secret(b"the authority's key")


def test_any_manager_can_verify_session_key() -> None:
    key = new_key(LOGIN, SECRET, now_ns=1)
    assert read_key(key, derive_secret(b"the authority's key"), now_ns=2) == LOGIN
    # The key is sent in a header and as a WebSocket subprotocol name.
    assert key.replace(".", "").replace("-", "").replace("_", "").isalnum()


def test_forged_keys_are_rejected() -> None:
    key = new_key(LOGIN, SECRET, now_ns=1)
    forged = new_key(WebLogin(uri="spiffe://c1/admin/admin"), derive_secret(b"a guess"), now_ns=1)
    mixed = f"{forged.partition('.')[0]}.{key.partition('.')[2]}"
    for wrong in ("", ".", "x", key[:-1], f"{key}x", forged, mixed, "ü.ü"):
        assert read_key(wrong, SECRET, now_ns=2) is None


def test_session_key_expires() -> None:
    key = new_key(LOGIN, SECRET, now_ns=1)
    assert read_key(key, SECRET, now_ns=SESSION_LIFETIME_NS) == LOGIN
    assert read_key(key, SECRET, now_ns=SESSION_LIFETIME_NS + 1) is None
