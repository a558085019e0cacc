"""dulwich's Git server over HTTPS, in a thread. It has only version 0 of the protocol."""

from __future__ import annotations

import contextlib
import ssl
import threading
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from socketserver import ThreadingMixIn
from typing import Any
from wsgiref.simple_server import WSGIRequestHandler, WSGIServer

from dulwich.objects import Blob, Commit, Tree
from dulwich.refs import Ref
from dulwich.repo import MemoryRepo
from dulwich.server import DictBackend
from dulwich.web import make_wsgi_chain

from skep.domain.rows.git import GitCredentials, GitSpec
from skep.manager.controllers.git.core.repositories import Remote
from tests.support.pebble import write_identity

HOST = "127.0.0.1"


class _Handler(WSGIRequestHandler):
    def log_message(self, *arguments: object) -> None:
        pass


class GitServer(ThreadingMixIn, WSGIServer):
    """Serves one repository at /shop."""

    def __init__(self, identity: tuple[Path, Path], host: str) -> None:
        super().__init__((host, 0), _Handler)
        self.url = f"https://{host}:{self.server_port}"
        self.repository = MemoryRepo()
        self.repository.refs.set_symbolic_ref(Ref(b"HEAD"), Ref(b"refs/heads/main"))
        self.responses: dict[str, tuple[str, dict[str, str], bytes]] = {}
        """The status, headers and body with which to respond to a path instead."""
        self.authorizations: list[str] = []
        """The Authorization header of each request."""
        self._ca_certificate = identity[0].read_text()
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(*identity)
        self.socket = context.wrap_socket(self.socket, server_side=True)
        backend: Any = {"/shop": self.repository, b"/shop": self.repository}
        self._git = make_wsgi_chain(DictBackend(backend))
        self.set_app(self._respond)

    def _respond(self, environ: dict[str, Any], start_response: Any) -> Iterable[bytes]:
        self.authorizations.append(environ.get("HTTP_AUTHORIZATION", ""))
        if environ["PATH_INFO"] not in self.responses:
            return self._git(environ, start_response)
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        status, headers, body = self.responses[environ["PATH_INFO"]]
        start_response(status, list(headers.items()))
        return [body]

    def commit(self, files: Mapping[str, str | bytes], branch: str = "main") -> str:
        """Point a branch at a new commit with these files in its root, and return its ID."""
        tree, commit, store = Tree(), Commit(), self.repository.object_store
        for name, content in files.items():
            blob = Blob.from_string(content.encode() if isinstance(content, str) else content)
            store.add_object(blob)
            tree.add(name.encode(), 0o100644, blob.id)
        commit.tree, commit.message = tree.id, b"Update the stack\n"
        commit.author = commit.committer = b"Ada <ada@example.com>"
        commit.author_time = commit.commit_time = 0
        commit.author_timezone = commit.commit_timezone = 0
        store.add_object(tree)
        store.add_object(commit)
        self.repository.refs[Ref(f"refs/heads/{branch}".encode())] = commit.id
        return commit.id.decode()

    def remote(self, path: str = "/shop", reference: str = "", password: str = "") -> Remote:
        """Return an admin's remote for a path on this server."""
        spec = GitSpec(
            url=self.url + path, reference=reference, ca_certificate=self._ca_certificate
        )
        return Remote(spec=spec, credentials=GitCredentials(password=password), is_admin=True)


@contextlib.contextmanager
def git_server(directory: Path, host: str = HOST) -> Iterator[GitServer]:
    """Run a server. Those with the same directory have the same certificate."""
    identity = directory / "git.pem", directory / "git-key.pem"
    if not identity[0].exists():
        write_identity(directory, host, "git")
    with GitServer(identity, host) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
