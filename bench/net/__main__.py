"""Compare Skep's data planes with direct paths, and measure how fast endpoint changes propagate.

Everything runs in temporary network namespaces. Measurements that need a missing load generator,
server or proxy are skipped with a message. Rates are reported as ratios between consecutive
measurements.
"""

from __future__ import annotations

import argparse
import os
import resource
from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial

from bench import dns
from bench.net import kernel, relay, updates
from bench.report import Effort, Row, run
from skep.netproxy.kernel.vips.adapters.modes import BPF, NFT

SECTIONS: dict[str, Callable[[Effort], Iterable[Row]]] = {
    "vip-bpf": lambda effort: kernel.measure_vips(effort, BPF),
    "vip-nft": lambda effort: kernel.measure_vips(effort, NFT),
    "port-bpf": lambda effort: kernel.measure_ingress(effort, BPF),
    "port-nft": lambda effort: kernel.measure_ingress(effort, NFT),
    "relay-loopback": relay.measure_loopback,
    "relay-links": relay.measure_links,
    "updates-bpf": lambda effort: updates.measure(effort, BPF),
    "updates-nft": lambda effort: updates.measure(effort, NFT),
    "dns": lambda effort: _dns(effort),
    "connections-growth": kernel.measure_growth,
    "updates-growth": updates.measure_growth,
}


def main() -> None:
    """Run the benchmark and print its results."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument(
        "--only", action="append", choices=SECTIONS, help="section to run (default: all)"
    )
    names = parser.parse_known_args()[0].only or SECTIONS
    run(
        "net",
        "measure data plane overhead and endpoint propagation",
        partial(measure, names),
        parser,
    )


def measure(names: Iterable[str], effort: Effort) -> Iterable[Row]:
    """Run the specified sections."""
    _, hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard_limit, hard_limit))
    for name in names:
        yield from SECTIONS[name](effort)


def _dns(effort: Effort) -> Iterable[Row]:
    # `bench.dns` has a separate smoke test.
    rows = () if effort is Effort.ONCE else dns.measure(effort)
    return (replace(row, metric=f"DNS: {row.metric}") for row in rows)


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
