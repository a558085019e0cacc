"""Tests for reading dockerd's DNS settings."""

from __future__ import annotations

from skep.worker.engine.docker.core.daemonfile import DnsDefaults, parse_dns_defaults


def test_settings_come_from_flags_or_the_file() -> None:
    text = '{"dns": ["192.0.2.1"], "dns-opts": ["timeout:1"]}'
    assert parse_dns_defaults(["dockerd"], text) == (("192.0.2.1",), ("timeout:1",))
    flags = ["dockerd", "--dns", "192.0.2.2", "--dns=192.0.2.3", "--dns-search=corp"]
    assert parse_dns_defaults(flags, "") == (("192.0.2.2", "192.0.2.3"), ())
    assert parse_dns_defaults([], '{"dns": 5}') == DnsDefaults()
