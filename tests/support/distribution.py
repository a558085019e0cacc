"""Runs the Distribution registry (Debian's docker-registry), and pushes images to it."""

from __future__ import annotations

import base64
import json
import re
import subprocess
import urllib.request
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

from tests.support.images import MANIFEST, MANIFEST_LIST, Image, digest_of
from tests.support.local_cluster import eventually
from tests.support.ports import find_free_ports

OCI_INDEX = "application/vnd.oci.image.index.v1+json"
_STARTED_WITHIN_S = 60.0
# The password is "secret".
_HTPASSWD = "ci:$2b$04$2RO95W0QUZF2djVopOEqze7a/zfKpGkaeTiRnTfj6NVzvrZYA03wK\n"
_AUTHORIZATION = "Basic " + base64.b64encode(b"ci:secret").decode()


class Distribution:
    """A registry without TLS."""

    def __init__(self, server: str, log: Path, process: subprocess.Popen[bytes]) -> None:
        self.server = server
        self._log = log
        self._process = process

    def stop(self) -> None:
        self._process.kill()
        self._process.wait()

    def count(self, text: str) -> int:
        """Return how often the log contains a text, such as the start of a request line."""
        return self._log.read_text().count(text)

    def count_pulls(self, repository: str) -> int:
        """Return the number of requests for a repository that Docker Hub would count as pulls."""
        return len(re.findall(f'"GET /v2/{repository}/manifests/', self._log.read_text()))

    def push_image(self, repository: str, tag: str, image: Image) -> str:
        """Push an image without an index, and return its digest."""
        url = f"http://{self.server}/v2/{repository}"
        for digest, blob in image.blobs.items():
            _send("PUT", f"{_send('POST', f'{url}/blobs/uploads/')}&digest={digest}", blob)
        _send("PUT", f"{url}/manifests/{tag}", image.manifest, MANIFEST)
        return image.digest

    def push_index(
        self, repository: str, tag: str, images: Mapping[str, Image], kind: str = MANIFEST_LIST
    ) -> str:
        """Push an index of images by platform, such as "linux/arm/v7", and return its digest."""
        entries = [
            {
                "mediaType": MANIFEST,
                "size": len(image.manifest),
                "digest": self.push_image(repository, image.digest, image),
                "platform": dict(
                    zip(("os", "architecture", "variant"), platform.split("/"), strict=False)
                ),
            }
            for platform, image in images.items()
        ]
        index = json.dumps({"schemaVersion": 2, "mediaType": kind, "manifests": entries}).encode()
        _send("PUT", f"http://{self.server}/v2/{repository}/manifests/{tag}", index, kind)
        return digest_of(index)

    def delete(self, repository: str, digest: str) -> None:
        """Delete a manifest or an index, as a retention policy for untagged images does."""
        _send("DELETE", f"http://{self.server}/v2/{repository}/manifests/{digest}")


@contextmanager
def distribution(
    directory: Path, host: str = "127.0.0.1", *, is_private: bool = False
) -> Iterator[Distribution]:
    """Run a registry that keeps its files in a directory. A private one admits ci:secret."""
    server = f"{host}:{find_free_ports(1, host)[0]}"
    config, log = directory / "registry.yml", directory / "registry.log"
    files = {"rootdirectory": str(directory / "registry")}
    storage = {"filesystem": files, "delete": {"enabled": True}}
    settings = {"version": "0.1", "storage": storage, "http": {"addr": server}}
    if is_private:
        (directory / "htpasswd").write_text(_HTPASSWD)
        settings["auth"] = {"htpasswd": {"realm": "tests", "path": str(directory / "htpasswd")}}
    config.write_text(json.dumps(settings))
    command = ("docker-registry", "serve", str(config))
    with log.open("w") as out, subprocess.Popen(command, stdout=out, stderr=out) as process:
        try:
            registry = Distribution(server, log, process)
            eventually(lambda: registry.count("listening on"), _STARTED_WITHIN_S, "it listens")
            yield registry
        finally:
            process.kill()


def _send(method: str, url: str, data: bytes = b"", kind: str = "application/octet-stream") -> str:
    """Send a request, and return the location in its response."""
    headers = {"Content-Type": kind, "Authorization": _AUTHORIZATION}
    request = urllib.request.Request(url, data, headers, method=method)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as response:
        return str(response.headers["Location"])
