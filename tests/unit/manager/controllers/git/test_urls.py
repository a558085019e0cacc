"""Validation of repository URLs, references, paths and credentials."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.rows.git import GitCredentials, GitSpec
from skep.errors import Rejected
from skep.manager.controllers.git.core.urls import normalize_spec, parse_url, validate_credentials

HTTPS, SSH = "https://example.com/shop.git", "git@example.com:shop.git"
CERTIFICATE = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"
KEY = "-----BEGIN PRIVATE KEY-----\ncanary\n-----END PRIVATE KEY-----\n"


@pytest.mark.parametrize(
    ("url", "normal"),
    [
        ("HTTPS://Example.com:443/Team/shop.git/", "https://example.com/Team/shop.git"),
        ("https://[FD00::0:1]:3000/My%20Shop", "https://[fd00::1]:3000/My%20Shop"),
        ("ssh://example.com:22/shop", "ssh://git@example.com/shop"),
        ("ssh://ada@10.0.0.1:2222/~ada/shop", "ssh://ada@10.0.0.1:2222/~ada/shop"),
        ("git@example.com:team/shop.git", "git@example.com:team/shop.git"),
        ("git@[fd00::1]:/srv/shop", "git@[fd00::1]:/srv/shop"),
    ],
)
def test_urls_are_normalized(url: str, normal: str) -> None:
    assert str(parse_url(url)) == normal
    assert parse_url(normal) == parse_url(url)


def test_ssh_paths_are_passed_as_git_passes_them() -> None:
    urls = ("ssh://h/a%20b", "ssh://h/~ada/a", "h:a%20b", "h:/a")
    assert [parse_url(url).ssh_path for url in urls] == ["/a b", "~ada/a", "a%20b", "/a"]


@pytest.mark.parametrize(
    "url",
    [
        *("", "canary", "/srv/canary", "./a:canary", "file:///canary", "ext::canary"),
        *(
            "http://h/canary",
            "git://h/canary",
            "ftp://h/canary",
            "https://canary",
            "https:///canary",
        ),
        *("https://canary@h/a", "https://u:canary@h/a", "ssh://u:canary@h/a", "u:canary@h:a"),
        *("https://u:can/ary@h/a", "https://h/a?token=canary", "https://h/a#canary"),
        *("https://h:0/a", "https://h:65536/a", "https://h/a/../b", "https://h/a/%2e%2e/b"),
        *("ssh://-h/a", "-u@h:a", "h:-a", "h:a'b", "h:a b", "https://h/a\n", "ssh://h/a%0Ab"),
        *("https://[fe80::1%25eth0]/a", "https://h\n/a", "https://h/" + "a" * 2000),
    ],
)
def test_other_urls_are_rejected_without_being_quoted(url: str) -> None:
    with pytest.raises(Rejected) as caught:
        parse_url(url)
    assert caught.value.field == "url"
    assert "canary" not in str(caught.value)


def test_specs_are_normalized() -> None:
    spec = GitSpec(url=HTTPS, files=("./a//b.yaml",), ca_certificate=KEY + CERTIFICATE)
    assert normalize_spec(spec) == GitSpec(
        url=HTTPS, files=("a/b.yaml",), ca_certificate=CERTIFICATE
    )
    spec = GitSpec(url=SSH, reference="refs/tags/v1.0", host_key="h ssh-ed25519 AAAA comment\n")
    assert normalize_spec(spec).host_key == "ssh-ed25519 AAAA"


@pytest.mark.parametrize(
    ("field", "value"),
    [
        *(("reference", name) for name in ("main", "HEAD", "refs/pull/1/head", "refs/heads/")),
        *(("reference", f"refs/heads/{name}") for name in ("a b", "a..b", "a\n", "*", "a.lock")),
        *(("files", (path,)) for path in ("", ".", "-", "/etc/a", "../a", "a/../../b", "a\0")),
        ("env_files", ("a",) * 33),
        ("profiles", ("a,b",)),
        ("host_key", "ssh-ed25519 AAAA"),
        ("ca_certificate", KEY),
    ],
)
def test_invalid_fields_are_named(field: str, value: Any) -> None:
    with pytest.raises(Rejected) as caught:
        normalize_spec(GitSpec(url=HTTPS, **{field: value}))
    assert caught.value.field == field


def test_credentials_must_suit_the_protocol() -> None:
    token, key = GitCredentials(password="canary"), GitCredentials(ssh_key=KEY)
    validate_credentials(HTTPS, token)
    validate_credentials(SSH, key)
    for url, credentials in (
        (HTTPS, key),
        (HTTPS, GitCredentials(password="canary\n")),
        (HTTPS, GitCredentials(username="canary")),
        (SSH, token),
        (SSH, GitCredentials(ssh_key="ssh-ed25519 canary")),
    ):
        with pytest.raises(Rejected) as caught:
            validate_credentials(url, credentials)
        assert "canary" not in str(caught.value)
