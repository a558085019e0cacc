"""netproxy does not load large libraries for features that a node does not use."""

from __future__ import annotations

import ssl
import subprocess
import sys
from pathlib import Path

import pytest

from skep.netproxy.kernel.wireguard.core import public_key

SCRIPT = """
import sys
import skep.netproxy.main, skep.netproxy.kernel.adapters.plane
from skep.netproxy.kernel.wireguard.adapters.device import Encryption, KernelDriver
from skep.netproxy.router.adapters.default_certificate import self_signed

print(Encryption(KernelDriver(), bytes(range(32))).public_key.hex())
print(*self_signed(), sep="")
assert not {"cryptography", "pyroute2", "skep.netproxy.sleep"} & sys.modules.keys()
"""


@pytest.mark.slow
def test_keys_are_created_without_loading_large_libraries(tmp_path: Path) -> None:
    key, pem = subprocess.check_output((sys.executable, "-c", SCRIPT), text=True).split("\n", 1)
    assert key == public_key(bytes(range(32))).hex()
    (tmp_path / "pem").write_text(pem)
    ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER).load_cert_chain(tmp_path / "pem")
