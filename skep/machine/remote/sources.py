"""Bundle the sources of a clone, from which a Debian or Ubuntu server builds Skep's package.

Nothing is built on the client, which may run on any platform. Git's index, and not the file system,
decides which files are sent and which of them are executable.
"""

from __future__ import annotations

import gzip
import importlib.metadata
import io
import json
import re
import subprocess
import tarfile
import urllib.parse
import urllib.request
from pathlib import Path
from typing import NamedTuple

import skep
from skep.errors import ErrorKind, OperationError

PYTHONS = ("3.11", "3.12", "3.13")
"""The package's Python versions: those of Debian 12, Ubuntu 24.04 and Debian 13."""

_PACKAGES = ("skep", "manager", "worker", "netproxy")
# What deploy/package/build.py reads.
_INPUTS = (
    *_PACKAGES,
    *("pyproject.toml", "constraints.txt", "MANIFEST.in", "README.md", "CHANGELOG.md", "LICENSE"),
    *("deploy/environment.py", "deploy/image/wheels.py", "deploy/package"),
    *("deploy/systemd", "deploy/prometheus", "deploy/grafana"),
    *("tests/__init__.py", "tests/support/__init__.py"),
    *("tests/support/docs.py", "tests/support/suite.py"),
    # The documentation, and the files that it links to.
    *("docs", "examples", "findings", "proto"),
)
# Regular files. The build does not need the symbolic links.
_MODES = {"100644": 0o644, "100755": 0o755}
_GIT_TIMEOUT_S = 60

BUILD = r"""
set -eu
umask 022
export LC_ALL=C.UTF-8 DEBIAN_FRONTEND=noninteractive NEEDRESTART_SUSPEND=1
export PATH=/usr/sbin:/usr/bin:/sbin:/bin
# /tmp may be too small.
cache=/var/cache/skep-build
work=$cache/work
log=$work/log

fail() {
    [ ! -s "$log" ] || tail -n 15 "$log" >&2
    echo "$1" >&2
    exit 1
}
# Output goes to a file, so that the loss of the connection does not interrupt dpkg.
quietly() { "$@" </dev/null >"$log" 2>&1 && : >"$log"; }
# apt can only wait for some of its locks. A new server often installs updates for minutes.
when_unlocked() {
    for attempt in $(seq 300); do
        quietly "$@" 9>&- && return
        grep -Eq 'Could not get lock|locked by' "$log" || break
        [ "$attempt" != 1 ] || echo "waiting for another package manager to finish" >&2
        sleep 2
    done
    return 1
}

mkdir -p $cache
exec 9<$cache
flock -w 1800 9 || fail "another build of Skep is still running; try again later"
rm -rf $work
trap 'rm -rf $work' EXIT
trap 'exit 1' HUP INT PIPE TERM
mkdir -p $work/source $work/tmp $work/debs/partial $work/tools
cat >$work/bundle
result=$cache/$(sha256sum <$work/bundle | cut -c 1-32)

if [ ! -d "$result" ]; then
    quietly tar -xzf $work/bundle -C $work/source || fail "cannot unpack Skep's sources"
    cd $work/source

    echo "installing Python" >&2
    when_unlocked dpkg --configure --pending || fail "dpkg cannot finish an earlier installation"
    # An unrelated repository may be unreachable.
    when_unlocked apt-get -q update || true
    install="apt-get -qy install --no-install-recommends --no-upgrade --no-remove"
    # shellcheck disable=SC2086
    when_unlocked $install python3 ca-certificates ||
        fail "apt cannot install python3; check the server's package sources"
    python=$(python3 -c 'import sys; print("%d.%d" % sys.version_info[:2])')
    echo "@PYTHONS@" | grep -Fqw "$python" ||
        fail "the server has Python $python, but Skep's package requires one of: @PYTHONS@"
    # Only the build needs strip, so it is unpacked instead of installed.
    # shellcheck disable=SC2086
    when_unlocked $install --download-only -o Dir::Cache::archives=$work/debs binutils ||
        fail "apt cannot download binutils; check the server's package sources"
    find $work/debs -name '*.deb' -exec dpkg-deb --extract {} $work/tools \;
    libraries=$work/tools/usr/lib/$(uname -m)-linux-gnu
    export PATH="$PATH:$work/tools/usr/bin" LD_LIBRARY_PATH="$libraries"
    export TMPDIR=$work/tmp XDG_CACHE_HOME=$work/tmp

    echo "downloading the pinned Python packages" >&2
    quietly python3 deploy/environment.py run ||
        fail "the server cannot download from the Python package index; allow it, or use --package"

    echo "building the package" >&2
    SOURCE_DATE_EPOCH=$(stat -c %Y pyproject.toml)
    export SOURCE_DATE_EPOCH
    quietly .venv/bin/python deploy/package/build.py --format deb --folder $work/result \
        --arch "$(dpkg --print-architecture)" ||
        fail "the server failed to build Skep's package; fix the error above, or use --package"
    sync $work/result/*.deb
    find $cache -mindepth 1 -maxdepth 1 ! -name work -exec rm -rf {} +
    mv $work/result "$result"
fi
ls "$result"/*.deb
""".replace("@PYTHONS@", ", ".join(PYTHONS))
"""A POSIX shell script for root that builds the package from the bundle on its standard input.

It prints the path of the .deb on standard output, and its progress on standard error. If it fails,
the last line there is the reason. It installs only python3 and ca-certificates, and retains only
the latest package, which it reuses for the same bundle.
"""


class SourceBundle(NamedTuple):
    """The input of `BUILD`: Skep's version, and its sources as a .tar.gz."""

    release: str
    data: bytes


def find_sources() -> Path:
    """Return the clone that this client runs in, or was installed from.

    Raises:
        OperationError: There is no such clone, or it now contains a different release.
    """
    for root in (Path(skep.__file__).resolve().parents[1], _find_origin()):
        if root is not None and (root / "deploy/package/build.py").is_file():
            if (release := _read_release(root)) != skep.__version__:
                raise _error(
                    f"this client is Skep {skep.__version__}, but its clone {root} now contains "
                    f"{release}; reinstall the client from the clone"
                )
            return root
    raise _error(
        "the server builds Skep from the clone that this client was installed from, but there is "
        "none; clone the repository and install the client from that directory"
    )


def pack(root: Path) -> SourceBundle:
    """Bundle the tracked files that the build needs, including uncommitted changes.

    The same commit and contents result in the same bundle.

    Raises:
        OperationError: Git cannot read the clone, or does not track one of Skep's modules.
    """
    modules = (f"{package}/*.py" for package in _PACKAGES)
    if untracked := _git(root, "ls-files", "--others", "--exclude-standard", "--", *modules):
        raise _error(
            f"{root / untracked.splitlines()[0]} is not tracked by Git, so the server would not "
            "receive it; run 'git add' on it or remove it"
        )
    committed_at_s = int(_git(root, "log", "-1", "--no-show-signature", "--format=%ct"))
    entries = _git(root, "ls-files", "-z", "--stage", "--eol", "--", *_INPUTS)
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for entry in entries.split("\0")[:-1]:
            stage, line_endings, name = entry.split("\t", 2)
            mode, path = _MODES.get(stage.split()[0]), root / name
            if mode is None or not path.is_file():
                continue
            data = path.read_bytes()
            if line_endings.startswith("i/lf"):
                # Undo the conversion of a checkout or an editor on Windows.
                data = data.replace(b"\r\n", b"\n")
            member = tarfile.TarInfo(name)
            member.mode, member.mtime, member.size = mode, committed_at_s, len(data)
            tar.addfile(member, io.BytesIO(data))
    return SourceBundle(_read_release(root), gzip.compress(archive.getvalue(), 6, mtime=0))


def _find_origin() -> Path | None:
    """Return the directory that the installer has recorded, as specified in PEP 610."""
    try:
        text = importlib.metadata.distribution("skep").read_text("direct_url.json")
    except importlib.metadata.PackageNotFoundError:
        return None
    origin = json.loads(text or "{}")
    if "dir_info" not in origin:
        return None
    url = urllib.parse.urlsplit(origin["url"])
    # On Windows, a URL with a host is a network share.
    share = "" if url.netloc in ("", "localhost") else f"//{url.netloc}"
    return Path(urllib.request.url2pathname(share + url.path))


def _read_release(root: Path) -> str:
    text = (root / "skep/__init__.py").read_text(encoding="utf-8")
    match = re.search(r'^__version__ = "(.+)"', text, re.MULTILINE)
    return match[1] if match else "an unknown release"


def _git(root: Path, *args: str) -> str:
    # With an explicit directory, Git does not fall back to a repository that contains the root.
    command = ("git", "--git-dir=.git", *args)
    try:
        result = subprocess.run(
            command, cwd=root, capture_output=True, timeout=_GIT_TIMEOUT_S, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise _error(f"cannot run git in {root} ({error}); install Git") from None
    if result.returncode:
        reason = result.stderr.decode(errors="replace").strip().partition("\n")[0]
        raise _error(f"Git cannot read {root} ({reason}); install the client from a Git clone")
    return result.stdout.decode()


def _error(problem_and_remedy: str) -> OperationError:
    message = f"{problem_and_remedy}, or specify a Debian package with --package"
    return OperationError(message, ErrorKind.INVALID)
