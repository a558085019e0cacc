from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest

from skep.domain.options import values

S = 1_000_000_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("parse", "text", "expected"),
    [
        (values.duration_ns, "1m30s", 90 * S),
        (values.duration_ns, "0", 0),
        (values.duration_ns, "0s", 0),
        (values.duration_ns, "1.5h", 5400 * S),
        (values.duration_ns, ".5s", S // 2),
        (values.duration_ns, "1.s", S),
        (values.duration_ns, "100ms", S // 10),
        (values.duration_ns, "3us2ns", 3002),
        (values.duration_ns, "3µs", 3000),
        (values.size_bytes, "100M", 100 * 2**20),
        (values.size_bytes, "1.5G", 3 * 2**29),
        (values.size_bytes, "64kb", 65536),
        (values.size_bytes, "1GiB", 2**30),
        (values.size_bytes, "512", 512),
        (values.size_bytes, "10b", 10),
        (values.cpu_nano, "0.50", S // 2),
        (values.cpu_nano, "2", 2 * S),
        (values.cpu_nano, ".25", S // 4),
        (values.cpu_nano, "0.000000001", 1),
        (values.port, "22", 22),
        (values.port_range, "8000-8002", range(8000, 8003)),
        (values.port_range, "65535", range(65535, 65536)),
        (values.signal_name, "SIGINT", "SIGINT"),
        (values.signal_name, "term", "SIGTERM"),
        (values.signal_name, "9", "SIGKILL"),
        (values.split_command, "sh -c 'a  b'", ("sh", "-c", "a  b")),
        (values.split_command, "", ()),
        (values.split_command, " \n", ()),
        (values.split_command, """a '' "b"'c'd""", ("a", "", "bcd")),
        (values.split_command, r"a\ b \"c d\\", ("a b", '"c', "d\\")),
        (
            values.split_command,
            r'sh -c "\$HOME \`date\` \"q\" \\ \n"',
            ("sh", "-c", r'$HOME `date` "q" \ n'),
        ),
        (values.split_command, r"sh -c 'a\nb'", ("sh", "-c", r"a\nb")),
        (values.split_command, "a | b > c && d; e", ("a", "|", "b", ">", "c", "&&", "d;", "e")),
        (values.split_command, "a\n  # 'b\nc#d # e\n", ("a", "c#d")),
        (values.split_command, "# a\nb", ("b",)),
        (values.split_command, "a # b\n", ("a", "#", "b")),
        (values.split_command, "a {{ .Task.Slot }}", ("a", "{{", ".Task.Slot", "}}")),
        (values.split_templated_command, "a {{.Task.Slot}}", ("a", "{{.Task.Slot}}")),
        (values.split_templated_command, "a '{{ .Task.Slot }}'", ("a", "{{ .Task.Slot }}")),
    ],
)
def test_valid_values(parse: Callable[[str], Any], text: str, expected: object) -> None:
    assert parse(text) == expected


@pytest.mark.parametrize(
    ("parse", "text", "part"),
    [
        (values.duration_ns, "10", "use '10s'"),
        (values.duration_ns, "", "invalid duration"),
        (values.duration_ns, "1 m", "invalid duration"),
        (values.duration_ns, "-1s", "invalid duration"),
        (values.duration_ns, "1y", "invalid duration"),
        (values.duration_ns, "s", "invalid duration"),
        (values.duration_ns, ".s", "invalid duration"),
        (values.duration_ns, "1s!", "invalid duration"),
        (values.duration_ns, "٣s", "invalid duration"),
        (values.duration_ns, "9999999h", "too long"),
        (values.size_bytes, "lots", "invalid size"),
        (values.size_bytes, "-1M", "invalid size"),
        (values.size_bytes, "1 0M", "invalid size"),
        (values.size_bytes, "1X", "invalid size"),
        (values.size_bytes, "99999999P", "too large"),
        (values.cpu_nano, "half", "invalid number of CPUs"),
        (values.cpu_nano, ".", "invalid number of CPUs"),
        (values.cpu_nano, "1e3", "invalid number of CPUs"),
        (values.cpu_nano, "0.0000000001", "too precise"),
        (values.port, "0", "must be between 1 and 65535"),
        (values.port, "65536", "must be between 1 and 65535"),
        (values.port, "http", "is not a port number"),
        (values.port_range, "9-8", "must not exceed the last"),
        (values.port_range, "9-", "is not a port number"),
        (values.signal_name, "SIGNOPE", "invalid signal"),
        (values.signal_name, "77", "invalid signal"),
        (values.split_command, "sh -c 'open", "unclosed quote '; specify it as a list"),
        (values.split_command, "a\\", "trailing backslash"),
        (values.split_templated_command, "a {{ .Task.Slot }}", "quote the template"),
    ],
)
def test_invalid_values(parse: Callable[[str], Any], text: str, part: str) -> None:
    with pytest.raises(values.BadValue) as caught:
        parse(text)
    assert part in str(caught.value)


@pytest.mark.parametrize("text", ["1_0", " 1", "1.0", "0x10", "", "1" * 30])
def test_malformed_integers_are_rejected(text: str) -> None:
    with pytest.raises(values.BadValue):
        values.integer(text, 0, 100)


@pytest.mark.parametrize(
    ("duration_ns", "text"),
    [
        (0, "0s"),
        (90 * S, "1m30s"),
        (3600 * S, "1h"),
        (3601 * S, "1h1s"),
        (3 * S // 2, "1.5s"),
        (S // 2, "500ms"),
        (1500, "1.5us"),
        (100, "100ns"),
        (60 * S + S // 200, "1m5ms"),
        (59 * S + 999_999_999, "59.999999999s"),
    ],
)
def test_format_duration(duration_ns: int, text: str) -> None:
    assert values.duration_text(duration_ns) == text
    assert values.duration_ns(text) == duration_ns


def test_format_size() -> None:
    sizes = [10 * 2**20, 2**30, 1536 * 2**20, 1000, 512 * 1024]
    assert [values.size_text(size) for size in sizes] == ["10M", "1G", "1536M", "1000", "512K"]
