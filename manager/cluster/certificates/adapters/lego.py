"""Runs lego, which implements DNS-01 challenges for many DNS providers.

lego is confined to a temporary directory. It gets the provider's credentials in its environment,
the cluster's ACME account, and a signing request, but not the certificate's private key.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import re
import shutil
import signal
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from urllib.parse import urlsplit

from skep.domain.rows.domains import AddDomainRequest, IngressDomain
from skep.errors import Rejected, Retryable
from skep.manager.cluster.certificates.core.lego_output import describe_failure
from skep.manager.cluster.certificates.core.plan import Settings
from skep.runtime.confinement.grant import EXIT_UNSUPPORTED, OPT_OUT, SCRATCH, Grant, confine

INSTALL_ADVICE = "install lego 4 or 5 on every manager; see docs/guides/ingress.md"
# lego has its own timeouts. It waits over 15 minutes for each of two records at some providers.
ORDER_TIMEOUT_S = 3600.0
HELP_TIMEOUT_S = 30.0
OUTPUT_LIMIT_BYTES = 256 * 1024
# lego requires an email address, as the name of the account's directory. The account already exists
# with the cluster's address, so the CA never receives this one.
_ACCOUNT = "skep@localhost"
# lego 4 creates its data directory even to print help, unless it exists.
_HELP = {"LEGO_PATH": "/"}
_LEGO_5_FLAG = "--dns.propagation.disable-rns"
# Without this, lego follows a wildcard CNAME record, and tries to change the zone of its target.
_CNAME_VARIABLE = "LEGO_DISABLE_CNAME_SUPPORT"


def find_lego() -> str | None:
    """Return the path of the lego executable, or None if it is not installed."""
    return shutil.which("lego")


async def check_provider(request: AddDomainRequest) -> None:
    """Check that lego documents the provider, and each of the variables for it.

    Any other variable could configure lego itself, or the process that confines it.

    Raises:
        Rejected: The provider or a variable is unknown.
        Retryable: lego cannot be run.
    """
    await _read_help()
    code, text = await _run(("dnshelp", "-c", request.provider), Grant(), _HELP, HELP_TIMEOUT_S)
    if code != 0:
        message = f"provider: lego does not know {request.provider!r}; see 'lego dnshelp'"
        raise Rejected(message, field="provider")
    known = {_CNAME_VARIABLE, *re.findall(r'- "(\w+)":', text)}
    if unknown := sorted(dict(request.credentials).keys() - known):
        raise Rejected(
            f"credentials: {unknown[0]} is not a variable of {request.provider}; see "
            f"'lego dnshelp -c {request.provider}'",
            field="credentials",
        )


async def obtain_chain(
    settings: Settings, account_key: bytes, domain: IngressDomain, signing_request: bytes
) -> str:
    """Order a certificate, and return its chain. All keys and certificates are in PEM format.

    Canceling the call kills lego.

    Raises:
        Retryable: The order failed. The message contains no credentials.
    """
    options = [
        *("--accept-tos", f"--server={settings.server}", f"--email={_ACCOUNT}"),
        *(f"--path={SCRATCH}", f"--csr={SCRATCH}/request.pem", f"--dns={domain.provider}"),
        *(f"--dns.resolvers={resolver}" for resolver in domain.resolvers),
    ]
    # With a cached authorization, the next order would succeed without testing the credentials.
    run = ("run", "--always-deactivate-authorizations=true")
    # lego 5 would also wait for recursive resolvers, which cache the absence of the record.
    is_lego_5 = _LEGO_5_FLAG in await _read_help()
    arguments = (
        ("--log.format=json", *run, *options, _LEGO_5_FLAG) if is_lego_5 else (*options, *run)
    )
    try:
        with tempfile.TemporaryDirectory(prefix="skep-lego-") as private:
            scratch, root = Path(private, "lego"), Path(private, "root.pem")
            _write_shared(root, settings.root.encode())
            _write_shared(scratch / "request.pem", signing_request)
            _write_account(scratch, settings, account_key)
            environment = dict(domain.credentials)
            if settings.root:
                environment["LEGO_CA_CERTIFICATES"] = str(root)
            grant = Grant(network=True, scratch=str(scratch), readable=(str(root),))
            code, output = await _run(arguments, grant, environment, ORDER_TIMEOUT_S)
            if code != 0:
                raise Retryable(describe_failure(output, domain))
            return _read_chain(scratch / "certificates" / f"{domain.id}.crt")
    except OSError as error:
        raise Retryable(f"cannot exchange files with lego: {error}") from None


def _write_account(scratch: Path, settings: Settings, key: bytes) -> None:
    """Store the account without its registration, which lego then looks up by the key."""
    server = urlsplit(settings.server).netloc.replace(":", "_")
    directory = scratch / "accounts" / server / _ACCOUNT
    account = {"id": _ACCOUNT, "email": _ACCOUNT, "keyType": "EC256", "server": settings.server}
    _write_shared(directory / "account.json", json.dumps(account).encode())
    # The locations for lego 5 and lego 4.
    _write_shared(directory / f"{_ACCOUNT}.key", key)
    _write_shared(directory / "keys" / f"{_ACCOUNT}.key", key)


def _write_shared(path: Path, data: bytes) -> None:
    """Write a file below a private directory for lego, which may run as another user."""
    for directory in reversed(path.parents):
        if not directory.exists():
            directory.mkdir()
            directory.chmod(0o777)
    path.write_bytes(data)
    path.chmod(0o666)


def _read_chain(path: Path) -> str:
    with path.open(encoding="ascii", errors="replace") as file:
        return file.read(OUTPUT_LIMIT_BYTES)


async def _read_help() -> str:
    """Return the options of `lego run`. Debian's build does not report its version."""
    code, text = await _run(("run", "--help"), Grant(), _HELP, HELP_TIMEOUT_S)
    if code != 0:
        raise Retryable(f"cannot run lego on {os.uname().nodename}: {text.strip()[-200:]}")
    return text


async def _run(
    arguments: Sequence[str], grant: Grant, environment: Mapping[str, str], timeout_s: float
) -> tuple[int, str]:
    """Return lego's exit code and the end of its output. Raises Retryable if it does not finish."""
    node = os.uname().nodename
    if (executable := find_lego()) is None:
        raise Retryable(f'executable "lego" not found on {node}; {INSTALL_ADVICE}')
    try:
        child = await asyncio.create_subprocess_exec(
            *confine(grant._replace(parent_pid=os.getpid()), executable, *arguments),
            env=environment,
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.STDOUT,
            start_new_session=True,
        )
    except OSError as error:
        raise Retryable(f"cannot run lego on {node}: {error}") from None
    output = b""
    try:
        async with asyncio.timeout(timeout_s):
            while child.stdout and (chunk := await child.stdout.read(OUTPUT_LIMIT_BYTES)):
                output = (output + chunk)[-OUTPUT_LIMIT_BYTES:]
            code = await child.wait()
    except TimeoutError:
        raise Retryable(f"lego timed out after {timeout_s:g} s") from None
    finally:
        if child.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGKILL)
            await child.communicate()
    if code == EXIT_UNSUPPORTED:
        raise Retryable(
            f"cannot confine lego on {node}: Landlock (Linux 5.13 or later) is missing or "
            f"disabled; enable it, or accept the risk by setting {OPT_OUT}=1 for the manager"
        )
    return code, output.decode(errors="replace")
