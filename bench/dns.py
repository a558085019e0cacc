"""Measure the throughput and latency of the DNS server.

One network has 1,000 services. The client queries one name over UDP on loopback, with 1 or 16
queries outstanding. The targets are 50,000 responses per second with 16 outstanding, and 24 MB of
memory. If dnsmasq (written in C) is installed, it serves the same names for comparison. The client
is a separate process. It is written in C if a compiler is available, because a Python client would
be slower than the server.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from bench.report import Effort, Row, at_most, run
from tests.unit.netproxy.dns.support import (
    LOOPBACK,
    bind_udp_and_tcp,
    dns_process,
    eventually,
    query,
    record,
    scope,
    zone,
)

SERVICES = 1000
NAME = "s500"
ROUNDS = 3
WARM_UP = 2000
AIM_PER_S = 50_000.0
# CPU time per response at 50,000 responses per second. This also holds on a busy machine.
AIM_CPU_US = 20.0
AIM_RSS_MB = 24.0
CLIENT_SOURCE = r"""
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>
#include <time.h>
int main(int count, char **words) {
    int outstanding = atoi(words[2]), wanted = atoi(words[3]);
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(atoi(words[1]))};
    to.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    struct timeval patience = {.tv_sec = 5};
    unsigned char question[512], answer[4096];
    size_t length = fread(question, 1, sizeof question, stdin);
    int asking = socket(AF_INET, SOCK_DGRAM, 0);
    setsockopt(asking, SOL_SOCKET, SO_RCVTIMEO, &patience, sizeof patience);
    if (connect(asking, (void *)&to, sizeof to)) return 1;
    struct timespec began, ended;
    clock_gettime(CLOCK_MONOTONIC, &began);
    for (int n = 0; n < outstanding; n++) send(asking, question, length, 0);
    for (int n = 0; n < wanted; n++) {
        ssize_t size = recv(asking, answer, sizeof answer, 0);
        if (size < (ssize_t)length + 16 || answer[3] & 15) return 2;
        if (n + outstanding < wanted) send(asking, question, length, 0);
    }
    clock_gettime(CLOCK_MONOTONIC, &ended);
    printf("%.6f\n", ended.tv_sec - began.tv_sec + (ended.tv_nsec - began.tv_nsec) / 1e9);
    return 0;
}
"""


def main() -> None:
    """Run the benchmark and print its results."""
    run("dns", "measure the throughput and latency of the DNS server", measure)


def measure(effort: Effort) -> Iterable[Row]:
    """Measure Skep and, if installed, dnsmasq, alternating so that both see the same conditions."""
    queries = effort.select(100_000, 20_000, 100)
    with tempfile.TemporaryDirectory() as directory, dns_process() as dns, _dnsmasq() as peer_port:
        client = _build_client(Path(directory))
        records = (record(f"s{n}", f"10.0.{n // 250}.{n % 250 + 1}") for n in range(SERVICES))
        dns.set_networks(zone("net", *records))
        port = dns.listen(scope("bench", "net"))
        for outstanding, count in ((1, queries // 4), (16, queries)):
            ours, peers = [], []
            before_s = _cpu_s(dns.process.pid)
            for _ in range(ROUNDS):
                ours.append(_rate(client, port, outstanding, count))
                if peer_port is not None:
                    peers.append(_rate(client, peer_port, outstanding, count))
            cpu_s = _cpu_s(dns.process.pid) - before_s
            yield from _rows(outstanding, statistics.median(ours), peers)
            cpu_us = 1e6 * cpu_s / (ROUNDS * (count + WARM_UP))
            name = f"CPU per response, {outstanding} outstanding"
            is_busy = outstanding > 1
            yield at_most(name, "us", cpu_us, AIM_CPU_US) if is_busy else Row(name, "us", cpu_us)
        yield at_most("memory (RSS) after the load", "MB", _rss_mb(dns.process.pid), AIM_RSS_MB)


def _rows(outstanding: int, per_s: float, peers: list[float]) -> Iterator[Row]:
    row = Row(f"responses, {outstanding} outstanding", "1/s", per_s)
    if outstanding > 1:
        row = replace(row, aim=f">= {AIM_PER_S:g}", is_ok=per_s >= AIM_PER_S)
    if peers:
        row = replace(row, peer_name="dnsmasq", peer=statistics.median(peers))
    yield row
    if outstanding == 1:
        yield Row("mean latency", "us", 1e6 / per_s)


def _build_client(directory: Path) -> list[str]:
    """Build the client and return its command.

    The client takes the port, the number of outstanding queries and the total number of queries as
    arguments, and reads the query from standard input.
    """
    compiler = shutil.which("cc")
    if compiler is None:
        return [sys.executable, "-m", "bench.dns", "ask"]
    source, binary = directory / "ask.c", directory / "ask"
    source.write_text(CLIENT_SOURCE)
    subprocess.run([compiler, "-O2", "-o", str(binary), str(source)], check=True)
    return [str(binary)]


def _rate(client: list[str], port: int, outstanding: int, queries: int) -> float:
    """Return the responses per second, after a warm-up."""
    times = []
    for count in (WARM_UP, queries):
        done = subprocess.run(
            [*client, str(port), str(outstanding), str(count)],
            input=query(NAME),
            capture_output=True,
            check=True,
        )
        times.append(float(done.stdout))
    return queries / times[-1]


def _run_python_client(port: int, outstanding: int, queries: int) -> float:
    """Return the seconds that all queries take. Used when there is no C compiler."""
    request = sys.stdin.buffer.read()
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(5.0)
        sock.connect((LOOPBACK, port))
        start_time = time.perf_counter()
        for _ in range(outstanding):
            sock.send(request)
        for number in range(queries):
            response = sock.recv(4096)
            assert not response[3] & 15, response
            if number + outstanding < queries:
                sock.send(request)
        return time.perf_counter() - start_time


@contextlib.contextmanager
def _dnsmasq() -> Iterator[int | None]:
    """Start dnsmasq and yield its port, or None if it is not installed."""
    program = shutil.which("dnsmasq")
    if program is None:
        yield None
        return
    with tempfile.TemporaryDirectory() as directory:
        hosts = Path(directory) / "hosts"
        hosts.write_text("".join(f"10.0.{n // 250}.{n % 250 + 1} s{n}\n" for n in range(SERVICES)))
        udp, tcp = bind_udp_and_tcp()
        port = udp.getsockname()[1]
        udp.close()
        tcp.close()
        process = subprocess.Popen(
            [
                *(program, "--keep-in-foreground", "--no-resolv", "--no-hosts", "--conf-file"),
                *(f"--port={port}", f"--listen-address={LOOPBACK}", "--bind-interfaces"),
                *(f"--addn-hosts={hosts}", "--pid-file=", "--user=", "--local-ttl=0"),
            ]
        )
        try:
            eventually(lambda: _is_responding(port))
            yield port
        finally:
            process.terminate()
            process.wait()


def _is_responding(port: int) -> bool:
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.settimeout(0.1)
        sock.connect((LOOPBACK, port))
        with contextlib.suppress(OSError):
            sock.send(query(NAME))
            return len(sock.recv(512)) > 12
    return False


def _cpu_s(pid: int) -> float:
    """Return the user and system CPU time of a process, in seconds."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")


def _rss_mb(pid: int) -> float:
    for line in Path(f"/proc/{pid}/status").read_text().splitlines():
        if line.startswith("VmRSS:"):
            return int(line.split()[1]) * 1024 / 1e6
    raise AssertionError("VmRSS not found in the process status")


if __name__ == "__main__":
    if sys.argv[1:2] == ["ask"]:
        print(_run_python_client(*map(int, sys.argv[2:5])))
    else:
        main()
