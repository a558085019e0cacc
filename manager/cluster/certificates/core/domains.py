"""Validates, adds and removes the domains that get a certificate through DNS-01 challenges."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable

from skep.domain import ingress
from skep.domain.base import SecretId, pairs, replace
from skep.domain.messages.control import RemoveRequest, RemoveResponse
from skep.domain.options.routes import HOST
from skep.domain.rows.domains import AddDomainRequest, AddDomainResponse, IngressDomain
from skep.domain.rows.objects import Secret
from skep.errors import CallError, Code, Rejected
from skep.manager.cluster.certificates.core import plan
from skep.manager.database.rpc.errors import failed_precondition
from skep.manager.database.store.core.authors import identify_caller
from skep.manager.database.store.core.features import is_upgraded
from skep.manager.database.store.core.transaction import Transaction

# Far more than any provider needs, and well below the kernel's limit for one variable.
CREDENTIALS_LIMIT_BYTES = 32 * 1024
RESOLVERS_LIMIT = 8
_PROVIDER = re.compile(r"[a-z0-9][a-z0-9-]{0,39}")
_UNSUPPORTED_PROVIDERS = {
    "exec": "runs a command on the manager",
    "manual": "waits for a user to create each record",
    "acme-dns": "keeps its accounts in a file on the manager",
    "acmedns": "keeps its accounts in a file on the manager",
    "hyperone": "reads a file on the manager",
    "transip": "reads a file on the manager",
}
_VARIABLE = re.compile(r"[A-Z][A-Z0-9]*(_[A-Z0-9]+){1,9}")
# Confinement hides the manager's files from lego, so this list only provides a clear error.
_FILE_VARIABLE = re.compile(
    r".*_(FILE|PATH|PROFILE|EDGERC|LOAD_CONFIG|CA_CERTIFICATE|APPLICATION_CREDENTIALS)|OS_CLOUD"
)
_RESOLVER = re.compile(r"([0-9.]+|\[[0-9a-fA-F:]+\])(?::([0-9]{1,5}))?")


def check_request(request: AddDomainRequest) -> None:
    """Raise Rejected if a request is invalid. The error never contains a credential."""
    name, provider = request.name, request.provider
    if name.startswith("*."):
        raise Rejected("name: omit '*.'; the certificate includes the wildcard", field="name")
    if HOST.problem(name) or "." not in name or name.rpartition(".")[2].isdecimal():
        raise Rejected(f"name: {name[:80]!r} is not a domain, such as example.org", field="name")
    if not _PROVIDER.fullmatch(provider):
        raise Rejected("provider: must be one of the codes in 'lego dnshelp'", field="provider")
    if reason := _UNSUPPORTED_PROVIDERS.get(provider):
        raise Rejected(f"provider: {provider} is not supported: it {reason}", field="provider")
    if problem := _find_credentials_problem(request):
        raise Rejected(f"credentials: {problem}", field="credentials")
    if len(request.resolvers) > RESOLVERS_LIMIT or not all(map(_is_resolver, request.resolvers)):
        raise Rejected(
            f"resolvers: must be at most {RESOLVERS_LIMIT} addresses, such as 9.9.9.9, "
            "192.0.2.1:5353 or [2001:db8::1]:53",
            field="resolvers",
        )


def _find_credentials_problem(request: AddDomainRequest) -> str:
    if sum(len(f"{k}={v}".encode()) for k, v in request.credentials) > CREDENTIALS_LIMIT_BYTES:
        return f"must not exceed {CREDENTIALS_LIMIT_BYTES} bytes"
    for name, value in request.credentials:
        if not _VARIABLE.fullmatch(name) or "\0" in value:
            return f"must be the variables in 'lego dnshelp -c {request.provider}', as NAME=VALUE"
        if _FILE_VARIABLE.fullmatch(name):
            return (
                f"{name} is not supported, because lego cannot read the manager's files; use the "
                "variable that takes the value itself"
            )
    return ""


def _is_resolver(text: str) -> bool:
    if not (match := _RESOLVER.fullmatch(text)):
        return False
    try:
        address = ipaddress.ip_address(match[1].strip("[]"))
    except ValueError:
        return False
    return 0 < int(match[2] or 53) < 65536 and (address.version == 4 or bool(match[2]))


def add_domain(
    tx: Transaction, request: AddDomainRequest, new_id: Callable[[], str]
) -> AddDomainResponse:
    """Store a domain that has passed `check_request`, and make its order due.

    An existing certificate stays in use until the order succeeds.

    Raises:
        CallError: Certificates cannot be ordered, or a user has provided this one.
    """
    if not is_upgraded(tx):
        raise failed_precondition(
            "domains require all managers to be upgraded; see 'skep cluster status'"
        )
    plan.check_can_order(tx)
    row = IngressDomain(
        id=request.name,
        provider=request.provider,
        credentials=request.credentials,
        resolvers=request.resolvers,
        author=identify_caller(tx),
    )
    if tx.get(IngressDomain, row.id):
        tx.update(row)
    else:
        tx.create(row)
    subject = ingress.domain_subject(row.id)
    secret = plan.find_secret(tx, subject)
    if secret is not None and plan.is_user_provided(secret):
        raise failed_precondition(f"secret {secret.name!r} provides this certificate; remove it")
    labels = dict(secret.spec.labels if secret else ()) | {ingress.NEXT_NS: ingress.RETRY_NOW}
    plan.store_host(tx, SecretId(new_id()), subject, None, pairs(labels))
    stored = plan.find_secret(tx, subject)
    assert stored is not None
    return AddDomainResponse(secret=stored.name)


def remove_domain(tx: Transaction, request: RemoveRequest) -> RemoveResponse:
    """Remove a domain and its credentials. Its certificate is served until it expires.

    Raises:
        CallError: The domain does not exist.
    """
    if tx.get(IngressDomain, request.ref) is None:
        message = f"domain {request.ref[:80]!r} not found; see 'skep ingress ls'"
        raise CallError(Code.NOT_FOUND, message)
    tx.remove(IngressDomain, request.ref)
    if secret := plan.find_secret(tx, ingress.domain_subject(request.ref)):
        obsolete = ingress.DNS_PROVIDER, ingress.PROBLEM, ingress.FAILURES
        labels = tuple(label for label in secret.spec.labels if label[0] not in obsolete)
        if secret.spec.data:
            tx.update(replace(secret, spec=replace(secret.spec, labels=labels)))
        else:
            tx.remove(Secret, secret.id)
    return RemoveResponse(id=request.ref, name=request.ref)
