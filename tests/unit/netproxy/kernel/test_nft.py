"""Tests for libnftables, in temporary network namespaces."""

from __future__ import annotations

import os
import threading

import pytest

from skep.errors import Rejected
from skep.netproxy.kernel.nft.adapters.map_type import map_type
from skep.netproxy.kernel.nft.adapters.nft import Nft, NftFailed
from skep.netproxy.kernel.vips.adapters.nft_vips import unsupported_reason
from skep.netproxy.kernel.vips.core import nft_table
from skep.netproxy.linux.netns import run_each, run_in_new, run_inside
from tests.support.netns import needs_namespaces

SKIP_REASON = unsupported_reason() or ""
pytestmark = [
    needs_namespaces(),
    pytest.mark.skipif(bool(SKIP_REASON), reason=SKIP_REASON),
]


def test_missing_library_is_reported_with_remedy() -> None:
    with pytest.raises(Rejected, match="apt-get install libnftables1"):
        Nft("libnftables-none.so.1")


@pytest.mark.parametrize(
    ("script", "line"),
    [
        ("add table ip t\nadd rule ip t none accept\n", "add rule ip t none accept"),
        (
            "add table ip t\nadd chain ip t c\nadd rule ip t c nonsense\n",
            "add rule ip t c nonsense",
        ),
        # This error comes from the kernel.
        ("add table ip t\ndelete table ip none\n", "delete table ip none"),
    ],
)
def test_failed_transaction_reports_its_line_and_changes_nothing(script: str, line: str) -> None:
    nft = Nft()

    def work() -> None:
        with pytest.raises(NftFailed) as caught:
            nft.run(script)
        assert caught.value.line == line
        assert line in str(caught.value)
        assert nft.read("t") is None

    run_in_new(work)


def test_many_threads_change_their_own_namespaces() -> None:
    nft, body = Nft(), nft_table.body_of(map_type())

    def work(number: int) -> None:
        table = None
        for step in range(10):
            count = 1 + (number + step) % 5
            backends = tuple(f"10.9{number}.{step}.{n}" for n in range(count))
            vips = {f"10.1.{vip}.1": backends for vip in range(20)}
            change = nft_table.change("n", body, table, vips)
            nft.run(change.script)
            listing = nft.read(nft_table.table_of("n"))
            assert listing is not None
            table = nft_table.read_table(body, listing)
            assert table == change.after
            assert table.vips() == vips

    jobs = [(number, lambda n=number: run_in_new(lambda: work(n))) for number in range(8)]
    assert len(run_each(jobs)) == 8


def test_nothing_leaks_and_caller_stays_in_its_namespace() -> None:
    def process_state() -> tuple[str, list[str], int]:
        namespace = os.readlink("/proc/thread-self/ns/net")
        return namespace, sorted(os.listdir("/proc/self/fd")), threading.active_count()

    nft = Nft()
    before = process_state()
    for _ in range(5):
        assert run_in_new(lambda: os.readlink("/proc/thread-self/ns/net")) != before[0]
        run_in_new(lambda: nft.run("add table ip t"))
        with pytest.raises(NftFailed):
            run_in_new(lambda: nft.run("nonsense"))
        with pytest.raises(OSError, match="skt-none"):
            run_inside("/run/netns/skt-none", lambda: nft.run("list tables"))
        with pytest.raises(OSError, match="Invalid argument"):
            run_inside("/etc/hostname", lambda: nft.run("list tables"))
    assert process_state() == before
