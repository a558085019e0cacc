"""Builds the documentation site from docs/ and the generated reference pages.

    python deploy/site/build.py [DIRECTORY]

The output directory defaults to build/site. Open its index.html in a browser; no server is needed.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import shutil
import subprocess
import sys
import tarfile
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "deploy/site")]

import references  # noqa: E402
import sphinx  # noqa: E402
from sections import Section, add_urls, read_sections  # noqa: E402

from tests.support.docs import copy_pages  # noqa: E402

REFERENCES = {
    "reference/all-commands.md": references.commands,
    "reference/all-keys.md": references.stack_keys,
    "reference/python-api.md": references.python_client,
    "reference/grpc-api.md": references.grpc_api,
}
# Sphinx's built-in search only finds pages that contain every word of the query.
SEARCH = "minisearch@7.3.1"
SEARCH_SHA256 = "aab09e58bcf0e4dc93f0bf7d53b2a10959be083bf8237bc094b754f8256d72c2"
# The Snowball stemmer, which Sphinx includes for its own search.
STEMMER = [
    Path(sphinx.__file__).parent / f"search/minified-js/{name}-stemmer.js"
    for name in ("base", "english")
]


def write_sources(directory: Path) -> None:
    """Write all Markdown pages, and copy the files outside docs/ that they link to."""
    copy_pages(directory)
    shutil.copy2(ROOT / "deploy/site/index.md", directory)
    for name, render in REFERENCES.items():
        (directory / name).write_text(render())


def build(target: Path) -> None:
    """Build the site in `target`, replacing any existing content."""
    shutil.rmtree(target, ignore_errors=True)
    with tempfile.TemporaryDirectory() as work_dir:
        write_sources(Path(work_dir, "pages"))
        sections = read_sections(Path(work_dir, "pages"))
        command = ("-m", "sphinx", "-q", "-W", "--keep-going", "-c", ROOT / "deploy/site")
        directories = ("-d", Path(work_dir, "cache"), Path(work_dir, "pages"), target)
        subprocess.run((sys.executable, *command, *directories), check=True)
    (target / ".buildinfo").unlink(missing_ok=True)
    (target / "searchindex.js").unlink()
    add_urls(sections, target)
    (target / "_static/ranking.js").write_text(bundle_search(sections))


def bundle_search(sections: list[Section]) -> str:
    """Return a script that defines `SECTIONS` and `createSearch`, with the libraries they need."""
    index = json.dumps([dataclasses.asdict(section) for section in sections])
    scripts = (path.read_text() for path in (*STEMMER, ROOT / "deploy/site/ranking.js"))
    return ";\n".join((_download_search_library().decode(), *scripts, f"const SECTIONS = {index};"))


def _download_search_library() -> bytes:
    """Download and verify the search library, and return its script."""
    with tempfile.TemporaryDirectory() as directory:
        fetch = ("npm", "pack", "--silent", SEARCH)
        subprocess.run(fetch, cwd=directory, check=True, capture_output=True)
        [package] = Path(directory).iterdir()
        if hashlib.sha256(package.read_bytes()).hexdigest() != SEARCH_SHA256:
            raise SystemExit(f"checksum mismatch for {SEARCH}: expected SHA-256 {SEARCH_SHA256}")
        with tarfile.open(package) as archive:
            file = archive.extractfile("package/dist/umd/index.js")
            assert file is not None
            return file.read()


if __name__ == "__main__":
    build(Path(sys.argv[1]) if len(sys.argv) > 1 else ROOT / "build/site")
