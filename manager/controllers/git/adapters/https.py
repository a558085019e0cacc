"""Git's smart protocol over HTTPS; see gitprotocol-http(5).

A URL may lead to any service that the manager can reach, so errors quote nothing from a response
except its status. Proxies are not used, because they would bypass the check of addresses.
"""

from __future__ import annotations

import contextlib
import functools
import http.client
import os
import ssl
import threading
from collections.abc import Iterator
from urllib.parse import urljoin

from skep import __version__
from skep.errors import Rejected
from skep.manager.controllers.git.adapters import sockets
from skep.manager.controllers.git.core.reports import (
    GitFailed,
    Unreachable,
    encode_basic_credentials,
)
from skep.manager.controllers.git.core.repositories import Remote
from skep.manager.controllers.git.core.urls import GitUrl, parse_url
from skep.runtime.confinement.grant import CA_BUNDLES

REDIRECTS_LIMIT = 5
_SERVICE = "git-upload-pack"
_DISCOVERY = f"/info/refs?service={_SERVICE}"
_REDIRECTS = (301, 302, 303, 307, 308)
# Some servers offer the smart protocol only to clients with this prefix.
_HEADERS = {"User-Agent": f"git/skep-{__version__}", "Git-Protocol": "version=2"}
_TLS_LOCK = threading.Lock()

IdleConnections = dict[str, http.client.HTTPConnection]
"""Connections by server, for remotes that have the same CAs and privileges."""


class HttpsConnection:
    """The `Connection` for an HTTPS URL."""

    host_key = ""

    def __init__(self, url: GitUrl, remote: Remote, idle: IdleConnections) -> None:
        self._url = self._original = url
        self._remote = remote
        self._idle = idle
        self._current: tuple[http.client.HTTPConnection, http.client.HTTPResponse] | None = None

    @property
    def _is_original_server(self) -> bool:
        return self._url.server == self._original.server

    @property
    def _name(self) -> str:
        server = self._original.server
        return server if self._is_original_server else f"the server to which {server} redirects"

    def open(self) -> None:
        for _ in range(REDIRECTS_LIMIT + 1):
            response = self._request(_DISCOVERY, None)
            if response.status not in _REDIRECTS:
                self._check(response, "advertisement")
                return
            self.close()
            self._url = self._parse_redirect(response.getheader("Location", ""))
        raise GitFailed(f"{self._original.server} redirects too often; check the URL")

    def send(self, request: bytes) -> None:
        self._check(self._request(f"/{_SERVICE}", request), "result")

    def read(self, size: int) -> bytes:
        assert self._current is not None
        with self._convert_errors():
            return self._current[1].read(size)

    def release(self) -> None:
        """Keep the connection for the next request, if its response has been read completely."""
        if self._current is not None:
            connection, response = self._current
            with contextlib.suppress(OSError, ValueError, http.client.HTTPException):
                if not response.will_close and not response.read(1):
                    self._idle[self._url.server], self._current = connection, None
        self.close()

    def close(self) -> None:
        for item in self._current or ():
            item.close()
        self._current = None

    def _request(self, suffix: str, body: bytes | None) -> http.client.HTTPResponse:
        self.release()
        headers = dict(_HEADERS)
        if body is not None:
            headers["Content-Type"] = f"application/x-{_SERVICE}-request"
            headers["Accept"] = f"application/x-{_SERVICE}-result"
        if self._remote.credentials.password and self._is_original_server:
            headers["Authorization"] = f"Basic {encode_basic_credentials(self._remote.credentials)}"
        headers["Host"] = self._url.server

        def exchange(connection: http.client.HTTPConnection) -> http.client.HTTPResponse:
            try:
                method = "GET" if body is None else "POST"
                connection.request(method, self._url.path + suffix, body, headers)
                self._current = connection, connection.getresponse()
            except BaseException:
                connection.close()
                raise
            return self._current[1]

        with self._convert_errors():
            if idle := self._idle.pop(self._url.server, None):
                # The server may have closed it. All requests are safe to repeat.
                with contextlib.suppress(ConnectionError, ssl.SSLError):
                    return exchange(idle)
            return exchange(self._connect())

    def _connect(self) -> http.client.HTTPConnection:
        with _TLS_LOCK:
            context = _create_tls_context(self._remote.spec.ca_certificate)
        connection = http.client.HTTPConnection(self._url.host, self._url.port)
        # Otherwise it would replace a closed connection with an unencrypted one.
        connection.auto_open = 0
        try:
            with sockets.connect(self._url, self._name, is_admin=self._remote.is_admin) as sock:
                connection.sock = context.wrap_socket(sock, server_hostname=self._url.host)
        except Unreachable as error:
            raise self._blame(str(error)) from None
        except ssl.SSLCertVerificationError as error:
            reason = error.verify_message.partition(", certificate is not valid for")[0]
            raise self._blame(
                f"the TLS certificate of {self._name} is not trusted: {reason}; fix the "
                "certificate, or follow the repository with the certificate of its CA"
            ) from None
        except TimeoutError:
            raise self._blame(sockets.describe_silence(self._name)) from None
        except OSError:
            raise GitFailed(
                f"the TLS handshake with {self._name} failed; check that the port serves HTTPS"
            ) from None
        return connection

    def _blame(self, message: str) -> GitFailed:
        """Return an error for all repositories on the server, unless this one was redirected."""
        return Unreachable(message) if self._is_original_server else GitFailed(message)

    def _parse_redirect(self, location: str) -> GitUrl:
        with contextlib.suppress(Rejected, ValueError):
            target = urljoin(f"{self._url}{_DISCOVERY}", location)
            if target.startswith("https://") and target.endswith(_DISCOVERY):
                return parse_url(target.removesuffix(_DISCOVERY))
        raise GitFailed(
            f"{self._name} redirects to a page that is not an HTTPS Git repository, such as a "
            "login page; check the URL and the credentials"
        )

    def _check(self, response: http.client.HTTPResponse, kind: str) -> None:
        if response.status != 200:
            raise GitFailed(self._describe_status(response.status))
        if response.headers.get_content_type() != f"application/x-{_SERVICE}-{kind}":
            raise GitFailed(
                f"{self._name} does not serve a Git repository at this URL with the smart HTTP "
                "protocol; use the URL that 'git clone' takes"
            )

    def _describe_status(self, status: int) -> str:
        if status not in (401, 403, 404):
            hint = "check the server" if status >= 500 or status == 429 else "check the URL"
            return f"{self._name} responded with HTTP status {status}; {hint}"
        if not self._is_original_server:
            problem = "the repository has moved to another server, which gets no credentials"
            hint = "follow its new URL"
        elif not self._remote.credentials.password:
            problem = f"the repository does not exist on {self._name}, or is private"
            hint = "check the URL, or follow it with an access token"
        elif status == 401:
            problem = f"{self._name} rejected the credentials"
            hint = "they may have expired or been revoked, so follow it with a new access token"
        else:
            problem = f"the repository does not exist on {self._name}, or access is denied"
            hint = "check the URL, and that the access token may read the repository"
        return f"{problem} (HTTP status {status}); {hint}"

    @contextlib.contextmanager
    def _convert_errors(self) -> Iterator[None]:
        try:
            yield
        except TimeoutError:
            raise GitFailed(sockets.describe_silence(self._name)) from None
        except (OSError, http.client.IncompleteRead):
            raise GitFailed(f"{self._name} closed the connection early; check its log") from None
        except (http.client.HTTPException, ValueError):
            raise GitFailed(f"{self._name} sent an invalid HTTP response; check the URL") from None


@functools.cache
def _create_tls_context(ca_certificate: str) -> ssl.SSLContext:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # As in Git, an intermediate CA or the server's own certificate can be the trusted root.
    context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
    if ca_certificate:
        try:
            context.load_verify_locations(cadata=ca_certificate)
        except (ssl.SSLError, TypeError, ValueError):
            raise GitFailed("the CA certificate is invalid; pass one in PEM format") from None
    elif bundle := next(filter(os.path.exists, CA_BUNDLES), None):
        context.load_verify_locations(bundle)
    else:
        import certifi

        context.load_verify_locations(certifi.where())
    return context
