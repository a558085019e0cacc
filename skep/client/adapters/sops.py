"""Chooses how the user's machine decrypts sops files, and runs the user's `sops`."""

from __future__ import annotations

import functools
import os
import subprocess
from collections.abc import Mapping

from skep import portability
from skep.stackfile.sops import Decryptor, decrypt_with_age
from skep.stackfile.sops_format import (
    CorruptValueError,
    EncryptedFile,
    Format,
    MacError,
    SopsError,
)

KEY_VARIABLE, KEY_FILE_VARIABLE = "SOPS_AGE_KEY", "SOPS_AGE_KEY_FILE"
KEY_VARIABLES = (KEY_VARIABLE, KEY_FILE_VARIABLE)

# Long enough to enter a passphrase or to touch a hardware key.
_TIMEOUT_S = 120
_KEY_FILE_LIMIT_BYTES = 1 << 20
_EXIT_CORRUPT_VALUE, _EXIT_MAC_MISMATCH, _EXIT_NO_KEY = 25, 51, 128


def user_decryptor(environ: Mapping[str, str]) -> Decryptor:
    """Return a decryptor that runs the user's `sops`. An age key in `environ` is passed to it."""
    keys = {name: environ[name] for name in KEY_VARIABLES if name in environ}
    return Decryptor(functools.partial(_run_sops, keys))


def preview_decryptor(environ: Mapping[str, str]) -> Decryptor:
    """Return a decryptor that uses only the age key in `environ`.

    The user's `sops` would decrypt production's files for whoever wrote the pull request.
    """
    return Decryptor(functools.partial(_decrypt_for_preview, environ))


def _decrypt_for_preview(environ: Mapping[str, str], file: EncryptedFile) -> bytes:
    identities = environ.get(KEY_VARIABLE, "")
    if path := environ.get(KEY_FILE_VARIABLE):
        try:
            with open(path, encoding="utf-8-sig", errors="replace") as stream:
                identities += "\n" + stream.read(_KEY_FILE_LIMIT_BYTES)
        except OSError as error:
            # The value is not quoted, because it may be the key itself.
            raise SopsError(f"cannot read {KEY_FILE_VARIABLE}: {error.strerror}") from None
    if not identities:
        raise SopsError(
            "the file is encrypted with sops, and previews do not use your keys; pass an age key "
            f"that is only for previews with --env {KEY_VARIABLE} or --env {KEY_FILE_VARIABLE}=PATH"
        )
    return decrypt_with_age(identities, file)


def _run_sops(keys: Mapping[str, str], file: EncryptedFile) -> bytes:
    output = "binary" if file.is_binary else "dotenv" if file.format is Format.DOTENV else "json"
    types = ("--input-type", file.format.value, "--output-type", output)
    try:
        # Its stderr is never shown, because it can have a hash of the plaintext or a part of a key.
        with portability.name_stdin(data := file.text.encode()) as path:
            result = subprocess.run(
                ("sops", "--decrypt", *types, path),
                input=data,
                capture_output=True,
                env={**os.environ, **keys},
                timeout=_TIMEOUT_S,
                check=False,
            )
    except OSError as error:
        raise SopsError(
            f"the file is encrypted with sops, which cannot be run ({error.strerror}); install it "
            "from https://getsops.io"
        ) from None
    except subprocess.TimeoutExpired:
        raise SopsError(
            f"sops did not finish within {_TIMEOUT_S} s; check the access to its key service"
        ) from None
    if result.returncode == _EXIT_MAC_MISMATCH:
        raise MacError
    if result.returncode == _EXIT_CORRUPT_VALUE:
        raise CorruptValueError
    if result.returncode:
        problem = "has no key for the file" if result.returncode == _EXIT_NO_KEY else "failed"
        raise SopsError(
            f"sops {problem} (exit code {result.returncode}); for details, run 'sops decrypt "
            f"{' '.join(types)}' on the file"
        )
    return result.stdout
