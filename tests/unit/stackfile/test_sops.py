"""Values from sops files become secrets, exactly as the original defined them, or an error."""

from __future__ import annotations

import codecs
import re
from collections.abc import Callable, Mapping

import pytest
import yaml

from skep import stackfile
from skep.domain.base import encode
from skep.domain.secret_variables import variable_secrets
from skep.domain.spec.service import DOCKER
from skep.stackfile import Decryptor, EnvFile, ParsedStack, ReadOptions, StackFileError, StackText
from skep.stackfile.sops import age_decryptor, generate_identity, recipient_of
from tests.support.sops import IDENTITY, encrypt_binary, encrypt_dotenv, encrypt_yaml
from tests.unit.stackfile.files import FakeFiles

CANARY = "canary7"
PASSWORD = encrypt_dotenv(f"PW={CANARY}")
Files = Mapping[str, bytes]


def web(*lines: str, top: str = "") -> str:
    return "\n    ".join(("services:\n  web:", "image: app", *lines)) + f"\n{top}"


USES_FILE = web("env_file: a.env")


def read(
    text: str, files: Files, decryptor: Decryptor | None = None, name: str = "shop"
) -> ParsedStack:
    """Read a project, and check that neither the spec nor any message has the canary."""
    decryptor = decryptor or age_decryptor(IDENTITY)
    warnings: list[stackfile.StackWarning] = []
    try:
        dotenv = EnvFile(".env", files.get(".env", b""), is_lenient=True)
        options = ReadOptions(
            stackfile.read_variables(dotenv, {}, warnings.append, decryptor),
            name=name,
            directory="/srv",
            warn=warnings.append,
            open=FakeFiles({f"/srv/{path}": data for path, data in files.items()}).__getitem__,
            decrypt=decryptor,
            default_engine=DOCKER,
            can_build=True,
        )
        stack = stackfile.read([StackText("a.yml", text)], options)
    finally:
        assert (
            CANARY.encode() not in " ".join(map(str, warnings)).encode() + repr(warnings).encode()
        )
    assert CANARY.encode() not in encode(stack.spec) + repr(stack).encode()
    return stack


def error(text: str, files: Files, decryptor: Decryptor | None = None, name: str = "shop") -> str:
    with pytest.raises(StackFileError) as caught:
        read(text, files, decryptor, name)
    message = "\n".join((str(caught.value), *caught.value.additional_errors))
    assert CANARY.encode() not in message.encode()
    return message


def environment(stack: ParsedStack, index: int = 0) -> dict[str, str]:
    """Return the variables that a task gets."""
    run = stack.spec.services[index].task.run
    data, uses = {item.name: item.data for item in stack.secrets}, variable_secrets(run)

    def expand(match: re.Match[str]) -> str:
        return match[2] or data[uses[match[1]].name].decode()

    pattern = r'\{\{(?:secret "([^"]+)"|"(\{+)")\}\}'
    return {name: re.sub(pattern, expand, value) for name, value in run.env}


DOTENV = r"""A="x y" # note
export B='pa$word'
C=${A}-$B
D="1\n2\\n$$"
EMPTY=
QUOTED_EMPTY=""
E=${QUOTED_EMPTY:-default}${A:+set}${A:?}
F=a{{b}} {{ .Email }}
G=x=y#z
A=again
URL_unencrypted=db://${B}@host
MODE_unencrypted=fast
"""


@pytest.mark.parametrize("encrypt", [encrypt_dotenv, lambda text: encrypt_binary(text.encode())])
@pytest.mark.parametrize("original", [DOTENV, DOTENV.replace("\n", "\r\n"), f"\ufeff{DOTENV}"])
@pytest.mark.parametrize("entry", ["a.env", "[{path: a.env, format: raw}]"])
def test_values_are_those_of_the_unencrypted_file(
    encrypt: Callable[[str], bytes], original: str, entry: str
) -> None:
    text = web(f"env_file: {entry}", "environment: {G: inline}")
    original = original.replace("export ", "") if "raw" in entry else original
    stack = read(text, {"a.env": encrypt(original)})
    assert environment(stack) == environment(read(text, {"a.env": original.encode()}))
    assert "pa$word" not in str(stack.spec)
    assert "shop_a.env.G" not in [secret.name for secret in stack.secrets]


@pytest.mark.slow
@pytest.mark.parametrize("data", [PASSWORD, encrypt_yaml({"PW": CANARY}), encrypt_binary(b"PW=c")])
@pytest.mark.parametrize(
    "convert",
    [
        lambda data: codecs.BOM_UTF8 + data,
        lambda data: data.replace(b"\n", b"\r\n"),
        lambda data: data.decode().replace("\n", "\r\n").encode("utf-16"),
    ],
)
def test_files_are_recognized_after_conversions(
    data: bytes, convert: Callable[[bytes], bytes]
) -> None:
    assert read(USES_FILE, {"a.env": convert(data)}) == read(USES_FILE, {"a.env": data})


def test_clear_and_empty_values_stay_plain() -> None:
    stack = read(USES_FILE, {"a.env": encrypt_dotenv('A_unencrypted=1\nB=""\nC=c')})
    variables = {"A_unencrypted": "1", "B": "", "C": '{{secret "a.env.C"}}'}
    assert dict(stack.spec.services[0].task.run.env) == variables


def test_yaml_values_are_literal() -> None:
    values = {"A": "pa$word ${B} # x", "KEY": "line\n\n'two'\n", "N": "0123", "E": ""}
    assert environment(read(USES_FILE, {"a.env": encrypt_yaml(values)})) == values


def test_an_encrypted_dotenv_is_interpolated() -> None:
    text = web(
        "env_file: plain.env",
        "secrets: [pw]",
        "post_start: [{command: x, environment: [PW]}]",
        "environment:",
        *("- PW", "- URL=db://u:${PW:?}@h", "- D=${PW:-d}${EMPTY:-d}${PW:+p}"),
        *("- JSON={${PW}}", "- FOREIGN={{ .Email }} $PW", "- TASK={{.Task.Slot}}$PW"),
        top="secrets: {pw: {environment: PW}}",
    )
    files = {".env": encrypt_dotenv(f"PW={CANARY}\nEMPTY=''"), "plain.env": b"LATER=<$PW>"}
    stack = read(text, files)
    assert environment(stack) == {
        "PW": CANARY,
        "URL": f"db://u:{CANARY}@h",
        "D": f"{CANARY}dp",
        "JSON": f"{{{CANARY}}}",
        "FOREIGN": f"{{{{ .Email }}}} {CANARY}",
        "TASK": f"{{{{.Task.Slot}}}}{CANARY}",
        "LATER": f"<{CANARY}>",
    }
    assert stack.spec.services[0].task.run.post_start[0].env == (("PW", '{{secret "env.PW"}}'),)
    assert {item.name: item.data.decode() for item in stack.secrets} == {
        "shop_env.PW": CANARY,
        "shop_pw": CANARY,
    }


@pytest.mark.parametrize("include", ["sub/b.yml", "{path: sub/b.yml, env_file: sub/.env}"])
def test_includes_have_encrypted_variables(include: str) -> None:
    files = {"sub/b.yml": web("environment: {A: $PW}").encode(), "sub/.env": PASSWORD}
    assert environment(read(f"include: [{include}]", files)) == {"A": CANARY}


@pytest.mark.parametrize(
    ("text", "place"),
    [
        ("services: {web: {image: 'app:$PW'}}", "services.web.image"),
        (web("command: x $PW"), "services.web.command"),
        (web("labels: {a: $PW}"), "services.web.labels.a"),
        (web("label_file: labels"), "services.web.label_file"),
        (web("environment: ['$PW=1']"), "services.web.environment[0]"),
        (web("build: {args: [PW]}"), "services.web.build.args"),
        (web("build: {target: $PW}"), "services.web.build.target"),
        (web("healthcheck: {test: [CMD, $PW]}"), "services.web.healthcheck.test[1]"),
        (web("volumes: ['$PW:/data']"), "services.web.volumes[0]"),
        (web("profiles: [$PW]"), "services.web.profiles[0]"),
        (web("configs: [c]", top="configs: {c: {content: $PW}}"), "configs.c.content"),
        (web("configs: [c]", top="configs: {c: {environment: PW}}"), "configs.c.environment"),
        (web("secrets: [s]", top="secrets: {s: {content: $PW}}"), "secrets.s.content"),
        (web(top="name: $PW"), "name"),
    ],
)
def test_other_uses_name_the_variable_and_the_place(text: str, place: str) -> None:
    files = {".env": PASSWORD, "labels": b"a=$PW"}
    message = error(text, files, name="" if place == "name" else "shop")
    assert f"'PW' comes from an encrypted file, and would be readable in {place};" in message


@pytest.mark.parametrize(
    "line",
    [
        *("networks: [$PW]", "depends_on: [$PW]", "network_mode: service:$PW", "ports: [$PW]"),
        *("volumes_from: [$PW]", "links: [$PW]", "extends: $PW", "user: '${UNSET:?$PW}'"),
        *("extra_hosts: {a: $PW}", "logging: {options: {a: $PW}}", "sysctls: [a=$PW]"),
    ],
)
def test_errors_about_placeholders_are_printable(line: str) -> None:
    assert "PW" in error(web(line), {".env": PASSWORD})


@pytest.mark.parametrize(
    "value",
    [
        "$PW {{- .Task.Slot}}",
        "{{.Task.Slot -}} $PW",
        "{{if .Service.Labels.a}}$PW{{- end}}",
        "{{`$PW`}}",
        '{{if eq .Task.Slot "$PW"}}a{{end}}',
    ],
)
def test_templates_cannot_trim_or_read_values(value: str) -> None:
    files = {".env": encrypt_dotenv(f"PW=' {CANARY} '")}
    message = error(web(f"environment: {{A: '{value}'}}"), files)
    assert "a template in 'env.A' would trim or read an encrypted variable" in message


def test_trimming_is_allowed_where_it_leaves_values_alone() -> None:
    text = web("environment: {A: '$PW {{- if .Task.Slot -}} $PW {{- end}}'}")
    assert len(read(text, {".env": PASSWORD}).secrets) == 1


def test_keys_do_not_depend_on_values_or_on_other_variables() -> None:
    text = "services: {a: {image: x, env_file: a.env}, b: {image: x, env_file: b/a.env}}"
    first = read(text, {"a.env": PASSWORD, "b/a.env": PASSWORD})
    second = read(text, {"a.env": encrypt_dotenv("PW=new"), "b/a.env": encrypt_dotenv("PW=x")})
    assert first.spec == second.spec
    assert [item.name for item in first.secrets] == ["shop_a.env.PW", "shop_b-a.env.PW"]


def test_keys_are_valid_and_distinct() -> None:
    values = {"A" * 70 + "1": "1", "A" * 70 + "2": "2", "_B_": "3", "C[0]": "4", "D": "5"}
    text = web("env_file: a.env", "secrets: [a.env.D]", top="secrets: {a.env.D: {content: mine}}")
    stack = read(text, {"a.env": encrypt_yaml(values)})
    assert environment(stack) == values
    assert len(stack.secrets) == 6
    assert all(re.fullmatch(r"[\w.-]{1,63}[a-zA-Z0-9]", item.name) for item in stack.secrets)


def test_one_file_can_give_services_different_values() -> None:
    text = "services: {a: {image: x, env_file: [1, e]}, b: {image: x, env_file: [2, e]}}"
    stack = read(text, {"1": b"N=1", "2": b"N=2", "e": encrypt_dotenv("URL=db$N")})
    assert [environment(stack, index)["URL"] for index in (0, 1)] == ["db1", "db2"]


def test_secret_files_are_decrypted_and_configs_are_not() -> None:
    values = {"user": "yes", "key": "a\nb", "port": "1e3", "host": "db"}
    files = {"b": encrypt_binary(b"\xff\0\n"), "d": PASSWORD, "y": encrypt_yaml(values)}
    top = "secrets: {b: {file: b}, d: {file: d}, y: {file: y}}\nconfigs: {c: {file: d}}"
    stack = read(web("secrets: [b, d, y]", "configs: [c]", top=top), files)
    binary, dotenv, tree = (item.data for item in stack.secrets)
    assert (binary, dotenv) == (b"\xff\0\n", f"PW={CANARY}\n".encode())
    assert yaml.safe_load(tree) == values
    assert b'port: "1e3"\nhost: db\n' in tree
    assert stack.configs[0].data == PASSWORD


def merge_sides() -> bytes:
    """Return a file that has lost a line, as when a merge takes the MAC of the other branch."""
    return encrypt_dotenv(f"A=1\nPW={CANARY}").split(b"\n", 1)[1]


@pytest.mark.parametrize(
    ("data", "problem"),
    [
        (encrypt_yaml({"PIN": 83}), "'PIN' is not a string"),
        (encrypt_yaml({"PIN_unencrypted": "1"}).replace(b"'1'", b"1"), "is not a string"),
        (encrypt_yaml({"export A": "1"}), "is not a variable"),
        (encrypt_dotenv(f'KEY="{CANARY}\nabc=="'), "spans several lines"),
        (encrypt_dotenv(f"A=${{{CANARY}"), "invalid '${'"),
        (encrypt_dotenv(f"A=${{B:?{CANARY}}}"), "requires a variable"),
        (encrypt_dotenv(f"A={CANARY}{{{{.Task.Slot}}}}"), "'A' contains a Skep template"),
        (encrypt_binary(f"A=1\n{CANARY} x".encode()), ":2:9: missing '='"),
        (encrypt_binary(b"A=\xff"), "not valid UTF-8"),
        (encrypt_binary(PASSWORD), "encrypt the original only once"),
        (encrypt_dotenv("A=" + "x" * 999 + "\nA=$A$A" * 30), "exceeds the limit"),
        (merge_sides(), "because of a merge"),
        (PASSWORD.replace(b"PW=", b"RENAMED=", 1), "a value cannot be decrypted"),
        (b"<<<<<<< HEAD\n" + PASSWORD, "merge conflict"),
        (PASSWORD.split(b"\n")[0], "not a complete sops file"),
        (encrypt_binary(b"x").replace(b"{", b'{"a":' + b"[" * 99 + b"]" * 99 + b",", 1), "nested"),
        (PASSWORD + PASSWORD, "not a complete sops file"),
        (PASSWORD + b"sops_key_groups__list_0__map_a=b\n", "'key_groups' is not supported"),
        (PASSWORD.split(b"\n")[0] + b"\n[sops]\n", "INI files"),
        (encrypt_dotenv("A=1", generate_identity()), f"not encrypted for {recipient_of(IDENTITY)}"),
    ],
    ids=lambda value: value[:20].partition("age1")[0] if isinstance(value, str) else "",
)
def test_unusable_files_are_rejected(data: bytes, problem: str) -> None:
    assert problem in error(USES_FILE, {"a.env": data})
    assert problem in error(web("environment: [A]"), {".env": data})


def test_warnings_do_not_quote_decrypted_text() -> None:
    data = encrypt_binary(f"A=x${{{CANARY}}}\n{CANARY}".encode())
    assert environment(read(USES_FILE, {"a.env": data})) == {"A": "x"}


def test_files_are_rejected_by_default() -> None:
    secret = web("secrets: [s]", top="secrets: {s: {file: a.env}}")
    for text, name in ((USES_FILE, "a.env"), (secret, "a.env"), (web(), ".env")):
        assert "cannot be decrypted here" in error(text, {name: PASSWORD}, Decryptor())
    with pytest.raises(StackFileError, match="encrypted with sops"):
        stackfile.read_dotenv(
            PASSWORD.decode(), file=".env", environ={}, warn=print, skip_invalid_lines=True
        )


def test_what_cannot_be_secret_cannot_be_encrypted() -> None:
    assert "labels cannot be secret" in error(web("label_file: a"), {"a": PASSWORD})
    for data in (encrypt_yaml({"name": "shop"}), encrypt_binary(b"name: shop")):
        assert "a stack file cannot be encrypted" in error(data.decode(), {})
        assert "a stack file cannot be encrypted" in error("include: [b]", {"b": data})
    dotenv = encrypt_dotenv("COMPOSE_PROJECT_NAME=shop")
    assert "must not be encrypted" in error(web(), {".env": dotenv}, Decryptor(None))


def test_copied_ciphertext_is_rejected_but_a_comment_is_not() -> None:
    line = PASSWORD.decode().split("\n")[0]
    assert "still encrypted" in error(web(f"environment: ['{line}']"), {})
    assert "still encrypted" in error(web(top=f"secrets: {{s: {{content: '{line}'}}}}"), {})
    assert environment(read(USES_FILE, {"a.env": f"#{line}\nA=1".encode()})) == {"A": "1"}


@pytest.mark.parametrize("data", [PASSWORD, encrypt_yaml({"PW": "x"}), encrypt_binary(b"PW=x")])
def test_files_can_be_read_without_a_key(data: bytes) -> None:
    top = "secrets: {s: {environment: PW}, f: {file: .env}}"
    text = web("environment: {A: '${PW:?}'}", "secrets: [s, f]", top=top)
    assert read(text, {".env": data}, Decryptor(None)).spec == read(text, {".env": data}).spec
