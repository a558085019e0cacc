"""Domains that get a wildcard certificate through DNS-01 challenges."""

from __future__ import annotations

from skep.domain.base import Pairs, Struct, redacted_repr
from skep.domain.principal import Principal
from skep.domain.rows.objects import Object


class IngressDomain(Object, frozen=True, kw_only=True):
    """A domain and the access to its DNS provider. Its ID is the domain.

    This row never leaves the managers. It is not a secret, so no service can mount it. The
    certificate and the state of its orders are in a secret, like those of a host.
    """

    provider: str
    credentials: Pairs = ()
    resolvers: tuple[str, ...] = ()
    author: Principal | None = None
    """Who set the credentials. Absent if unknown."""

    def __repr__(self) -> str:
        """Return the representation with the credentials redacted."""
        return redacted_repr(self, "credentials")


class AddDomainRequest(Struct, frozen=True, kw_only=True):
    """Adds a domain or replaces its settings, and orders a certificate for it and its wildcard."""

    request_id: str
    name: str
    """The domain, such as "example.org"."""
    provider: str
    """lego's code for the DNS provider, such as "rfc2136"."""
    credentials: Pairs = ()
    """The provider's environment variables. No call returns them."""
    resolvers: tuple[str, ...] = ()
    """DNS servers (IP or IP:PORT) that resolve the public zone. Defaults to the leader's."""

    def __repr__(self) -> str:
        """Return the representation with the credentials redacted."""
        return redacted_repr(self, "credentials")


class AddDomainResponse(Struct, frozen=True, kw_only=True):
    """The secret that will hold a domain's certificate, or the reason why its order failed."""

    secret: str
    """The name of the secret."""
