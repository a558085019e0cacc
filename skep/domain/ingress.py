"""Labels that identify the ingress router and its certificates.

The router is an ordinary service with a special label. All certificate state is stored in secrets
with the labels below, so backups, encryption and `skep secret` cover it. A user-provided
certificate is also a secret with the `HOST` label.
"""

from __future__ import annotations

from skep.domain.base import SECOND_NS, lookup
from skep.domain.rows.objects import Secret
from skep.domain.spec.probes import ProbeTarget
from skep.domain.spec.service import HealthCheck, ServiceMode, ServiceSpec

INGRESS_LABELS = "skep.ingress."
"""The common prefix of the labels in this module."""

# Service labels: the router marker, the ACME directory URL, the ACME account's email address, the
# root certificate (PEM) of a private CA, the HTTP port that serves ACME challenges, and the HTTPS
# port.
ROUTER = "skep.ingress.router"
ACME_SERVER = "skep.ingress.acme-server"
ACME_EMAIL = "skep.ingress.acme-email"
ACME_ROOT = "skep.ingress.acme-root"
HTTP_PORT = "skep.ingress.http-port"
HTTPS_PORT = "skep.ingress.https-port"

# Secret labels. `HOST` marks a secret that holds the certificate of that host, with its key and
# chain (PEM). Managers add the expiry time and the time of the next order, in nanoseconds since the
# epoch, and the reason why no certificate has been issued yet.
HOST = "skep.ingress.host"
EXPIRES_NS = "skep.ingress.expires-ns"
NEXT_NS = "skep.ingress.next-ns"
PROBLEM = "skep.ingress.problem"
FAILURES = "skep.ingress.failures"
# The DNS provider of a domain's certificate. It is only displayed; see `IngressDomain`.
DNS_PROVIDER = "skep.ingress.dns-provider"
# The value of `NEXT_NS` from a requested retry until its result.
RETRY_NOW = "0"
# Marks a secret that holds the response to the ACME challenge with this token.
CHALLENGE = "skep.ingress.challenge"

SERVICE_NAME = "ingress"
# The name of the secret that holds the ACME account's key.
ACCOUNT_SECRET = "ingress-account"
# The label that 'skep ingress enable --node' sets on nodes.
NODE_LABEL = "skep.ingress"
# The name and port of the router's node-local health check entry point.
PING, PING_PORT = "ping", 7419
PING_PROBE = ProbeTarget(PING_PORT, "http", "/ping")
# The path on that entry point that returns the digest of the router's most recently loaded service
# list.
APPLIED_PATH = "/applied/"
PROGRESS_PLUGIN, PROGRESS_LABEL, PROGRESS_HEADER = "skep/progress", "progress", "skep:progress"
PROGRESS_FLAGS = (
    f"--experimental.localPlugins.progress.moduleName={PROGRESS_PLUGIN}",
    f"--metrics.prometheus.headerLabels.{PROGRESS_LABEL}={PROGRESS_HEADER}",
)
"""The router's flags for `skep.netproxy.router.core.progress`."""
SERVICE_METRICS_FLAG = "--metrics.prometheus.addServicesLabels"
"""The router's setting without which requests cannot be counted by revision."""


def is_router(spec: ServiceSpec) -> bool:
    """Return whether a service is the ingress router.

    The router receives all private keys and selects the ACME server. Any deployer can set its
    label, so it must also use the host network, which only admins may do.
    """
    return (
        lookup(spec.labels, ROUTER) is not None and spec.task.run.container.network_mode == "host"
    )


def default_check(program: str, address_flag: str) -> HealthCheck:
    """Return the health check in the router's spec. `address_flag` sets the `PING` address.

    Agents replace this check with `PING_PROBE` (see `skep.worker.core.health`). They recognize it
    by its value, so it must not change. The command runs if the probe cannot be started.
    """
    return HealthCheck(
        test=("CMD", program, "healthcheck", f"--ping.entryPoint={PING}", address_flag),
        interval_ns=10 * SECOND_NS,
        timeout_ns=5 * SECOND_NS,
        start_period_ns=30 * SECOND_NS,
        start_interval_ns=SECOND_NS,
    )


def has_default_check(spec: ServiceSpec) -> bool:
    """Return whether a service is the router, and no admin has changed its health check."""
    check = spec.task.run.health
    if check is None or len(check.test) < 2 or not is_router(spec):
        return False
    program, flag = check.test[1], check.test[-1]
    return flag.endswith(f":{PING_PORT}") and check == default_check(program, flag)


def has_default_user(spec: ServiceSpec) -> bool:
    """Return whether a service is the router, and no admin has chosen its user.

    Each agent then runs it with the least privileges that work on its node and engine.
    """
    return is_router(spec) and not spec.task.run.user


def survives_drain(spec: ServiceSpec) -> bool:
    """Return whether a service keeps running on a node that is drained or paused.

    This is true of the router, because DNS records still point at the node.
    """
    return spec.mode is ServiceMode.GLOBAL and is_router(spec)


def ports_of(spec: ServiceSpec) -> tuple[int, ...]:
    """Return the router's HTTP and HTTPS ports, or () if its labels are invalid."""
    values = [lookup(spec.labels, name) or "" for name in (HTTP_PORT, HTTPS_PORT)]
    return tuple(map(int, values)) if all(map(str.isdecimal, values)) else ()


def domain_subject(domain: str) -> str:
    """Return the `HOST` label of the certificate for a domain and its wildcard."""
    return f"{domain},*.{domain}"


def list_subjects(host: str) -> tuple[str, ...]:
    """Return the `HOST` labels of the certificates that cover a host, most specific first."""
    parent = host.partition(".")[2]
    return host, f"*.{parent}", domain_subject(host), domain_subject(parent)


def is_admin_only(secret: Secret) -> bool:
    """Return whether a secret's key can impersonate a domain's hosts outside the cluster.

    That is true of a domain's certificate, and of the account that has proven control of it.
    """
    return secret.name == ACCOUNT_SECRET or ",*." in (lookup(secret.spec.labels, HOST) or "")


def challenge_of(secret: Secret) -> str | None:
    """Return the token of an ACME challenge secret, or None for any other secret.

    Secrets in a stack are ignored: restricted users can create them, while managers create
    challenge secrets outside any stack.
    """
    return None if secret.stack else lookup(secret.spec.labels, CHALLENGE)
