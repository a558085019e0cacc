"""Compares the network with the same path without it, and times changes until they are applied.

Everything runs in network namespaces, which are removed at the end, with the load generators,
servers and peers that are installed; missing ones are skipped with a message. Rates are ratios to
the neighbouring measurement.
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
    """Measure and print."""
    parser = argparse.ArgumentParser(add_help=False)
    parser.add_argument("--only", action="append", choices=SECTIONS, help="default: all sections")
    names = parser.parse_known_args()[0].only or SECTIONS
    run("net", "what the network costs, and how fast it follows", partial(measure, names), parser)


def measure(names: Iterable[str], effort: Effort) -> Iterable[Row]:
    """These sections."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))
    for name in names:
        yield from SECTIONS[name](effort)


def _dns(effort: Effort) -> Iterable[Row]:
    # `bench.dns` shows by itself that it can be measured.
    rows = () if effort is Effort.ONCE else dns.measure(effort)
    return (replace(row, metric=f"DNS: {row.metric}") for row in rows)


if __name__ == "__main__":
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    main()
