"""Diagnosing a release that is slow on only one node, and filtering the service list."""

from __future__ import annotations

from skep.domain.messages.history import HistoryScope
from tests.browser.steps import background_traffic
from tests.browser.webdriver import Browser
from tests.support.local_cluster import LocalCluster, eventually
from tests.support.traefik import install_traefik

HTTP_PORT, HTTPS_PORT = 8380, 8743
HOST = "slow.example.org"
# Long enough to collect several 10 s samples before and after the release.
WITHIN_S = 120.0
SERVER = """
import http.server, os, sys, time
class Answer(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        end = time.process_time() + float(os.environ["WORK_S"]) * (sys.argv[2] == "w2")
        while time.process_time() < end:
            pass
        self.send_response(204)
        self.end_headers()
    def log_message(self, *given):
        pass
http.server.ThreadingHTTPServer((sys.argv[1], 8080), Answer).serve_forever()
"""


def test_slow_release_is_diagnosed_and_rolled_back(page: Browser, shared: LocalCluster) -> None:
    ports = ("--http-port", str(HTTP_PORT), "--https-port", str(HTTPS_PORT))
    shared.skep("ingress", "enable", "--program", install_traefik(), *ports, within_s=WITHIN_S)
    route = ("--http", f"host={HOST},port=8080", "--env", "WORK_S=0", "--replicas", "3")
    command = ("python3", "-c", SERVER, "{{.Task.Address}}", "{{.Node.Hostname}}")
    shared.skep("service", "create", "--name", "slow", *route, "--", *command, within_s=WITHIN_S)
    with background_traffic(str(shared.workers()[0]["address"]), HTTP_PORT, HOST):
        page.sees(HOST, within=".list")
        page.click("slow")
        page.sees("Latency (p99)", within_s=WITHIN_S)

        def has_baseline() -> bool:
            response = shared.sdk.history.get(HistoryScope.HOSTS, "slow", since_s=60, step_s=10)
            latencies = (series for series in response.series if series.measure == "p99")
            return any(len([p for p in series.points if p == p]) >= 5 for series in latencies)

        eventually(has_baseline, WITHIN_S)
        shared.skep("service", "update", "slow", "--env-add", "WORK_S=0.4", within_s=WITHIN_S)
        page.sees("p99 latency rose from", "with revision 2", within_s=WITHIN_S)
        page.click("Events in this time range", "summary")
        page.click("Details", "summary")
        page.sees("release: revision 2", "CPUs on node w2", within_s=WITHIN_S)
        page.click("Roll back", ".alert button")
        page.sees("slow will be rolled back to revision 1", within="dialog")
        page.click("Roll back", "dialog button")
        page.sees("rollback: ", within="main")
    page.click("Remove")
    page.sees("its tasks will be stopped", "skep service rm slow", within="dialog")
    page.click("Remove", "dialog button")
    page.sees("This service was removed", within="main")
    # The browser logs a failed request for the removed service.
    page.errors()


def test_service_filter_matches_substring(page: Browser, shared: LocalCluster) -> None:
    for name in ("red", "green"):
        shared.skep("service", "create", "--name", name, "sleep", "1000")
    page.type("Filter services by name or stack", "gre")
    page.sees("green", within=".services")
    eventually(lambda: "demo_web" not in page.text(".services"), 10)
    page.type("Filter services by name or stack", "none such")
    page.sees("No matching services.", within=".services")
    page.type("Filter services by name or stack", "")
    page.sees("demo_web", "red", within=".services")
