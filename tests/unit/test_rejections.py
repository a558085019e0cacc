"""Malformed input is rejected cleanly, and cannot fill a log."""

from __future__ import annotations

import logging
import ssl

import pytest

from skep.api import codec
from skep.domain.base import ClusterId
from skep.domain.identity import Identity, Role
from skep.domain.messages.images import LocateImageRequest
from skep.errors import Rejected
from skep.identity import certificates
from skep.manager.api.webui.login import read_key
from skep.runtime.rejections import LINES_LIMIT, PERIOD_S, RejectionFilter


def test_next_period_reports_suppressed_line_count() -> None:
    limit = RejectionFilter()
    times = [1000.0] * (LINES_LIMIT + 3) + [1000.0 + PERIOD_S]
    records = [logging.makeLogRecord({"msg": "a\nb", "created": time}) for time in times]
    lines = [record.getMessage() for record in records if limit.filter(record)]
    assert lines == [r"a\nb"] * LINES_LIMIT + [r"a\nb suppressed=3"]


@pytest.mark.filterwarnings("ignore")
def test_a_certificate_with_any_byte_changed_is_read_or_rejected() -> None:
    cluster, now_ns = ClusterId("c1"), 1_700_000_000 * 10**9
    root = certificates.new_root(cluster, now_ns)
    public = certificates._public_pem(certificates._load_certificate(root.certificate).public_key())
    identity = Identity(cluster_id=cluster, role=Role.WORKER, name="w1")
    pem = certificates.sign(root, public, identity, certificates.Lifetime(now_ns, 3600))
    der, reasons = ssl.PEM_cert_to_DER_cert(pem.decode()), []
    for index in range(len(der)):
        changed = der[:index] + bytes([der[index] ^ 0x41]) + der[index + 1 :]
        try:
            certificates.read_caller(ssl.DER_cert_to_PEM_cert(changed).encode())
        except Rejected as error:
            reasons.append(str(error))
    assert any("corrupt" in reason for reason in reasons)


def test_text_that_is_not_utf8_is_rejected() -> None:
    data = codec.encode(LocateImageRequest(digest="x")).replace(b"x", b"\xff")
    with pytest.raises(Rejected):
        codec.decode(LocateImageRequest, data)
    assert read_key("\udcff.\udcff", b"secret", 0) is None
