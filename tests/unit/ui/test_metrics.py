"""What viewers see of the metrics of nodes."""

from __future__ import annotations

from skep.ui.core.metrics import Figures, read

AGENT = """# HELP skep_node_load Processes that run or wait.
skep_node_load 1.52
skep_node_memory_free_bytes 8.0e+09
skep_task_cpu_seconds_total{{service="web",slot="1",task="t1"}} {cpu}
skep_task_memory_bytes{{service="web",slot="1",task="t1"}} 1e+06
"""
NETPROXY = """skep_netproxy_connections_total{{service="web",way="ingress"}} {taken}
skep_netproxy_connections_total{{service="web",way="vip"}} 999
skep_netproxy_errors_total{{kind="refused",service="web",way="ingress"}} 3
skep_netproxy_connect_seconds_bucket{{le="0.1",service="web",way="ingress"}} 7
skep_netproxy_connect_seconds_count{{service="web",way="ingress"}} {taken}
skep_netproxy_connect_seconds_sum{{service="web",way="ingress"}} {waited}
"""


def texts(cpu: float, taken: float, waited: float) -> tuple[str, str]:
    return AGENT.format(cpu=cpu), NETPROXY.format(taken=taken, waited=waited)


def test_rates_are_those_between_two_readings_of_all_nodes() -> None:
    figures = Figures()
    for node in ("n1", "n2"):
        figures.take(node, read(texts(cpu=1, taken=100, waited=1), at_s=10))
    assert figures.of_service("s1", "web") is None
    for node in ("n1", "n2"):
        figures.take(node, read(texts(cpu=2, taken=150, waited=1.5), at_s=15))
    found = figures.of_service("s1", "web")
    assert found is not None
    assert (found.connections, found.errors, found.latency_ms, found.cpu) == (20, 0, 10, 0.4)
    assert 1.98e6 < found.memory <= 2e6


def test_a_process_that_started_again_counts_from_zero() -> None:
    figures = Figures()
    figures.take("n1", read(texts(cpu=9, taken=900, waited=9), at_s=10))
    figures.take("n1", read(texts(cpu=0, taken=2, waited=0), at_s=15))
    found = figures.of_service("s1", "web")
    assert found is not None
    assert found.connections == 0


def test_a_node_that_does_not_answer_has_no_figures() -> None:
    figures = Figures()
    figures.take("n1", read(texts(cpu=1, taken=1, waited=1), at_s=10))
    node = figures.of_node("n1")
    assert node is not None
    assert node.load == 1.5
    figures.take("n1", None)
    assert figures.of_node("n1") is None
