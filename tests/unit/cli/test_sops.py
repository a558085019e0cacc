"""Commands with sops files. See tests/gitops/test_sops.py for those that run the real sops."""

from __future__ import annotations

import asyncio
from base64 import b64encode

import pytest

from skep import client
from skep.cli.errors import Exit
from skep.client.adapters import stackfiles
from skep.domain.rows.objects import Secret, Service
from skep.domain.spec.service import DOCKER
from skep.domain.spec.storage import SecretSpec
from skep.stackfile.sops import age_decryptor
from skep.ui import stacks
from skep.ui.calls import BadRequest
from tests.support.inprocess import ADDRESSES
from tests.support.inprocess.shell import Shell
from tests.support.sops import IDENTITY, encrypt_dotenv

FILE = """
name: shop
services:
  web: {command: serve, environment: {URL: "db://app:${PW:?}@db"}}
  mail: {command: send, environment: [TOKEN]}
"""
MISSING = "secrets: {gone: {external: true}}"
PREVIEW = "deploy --preview pr1 --env SOPS_AGE_KEY"


def write_variables(shell: Shell, text: str = "PW=canary\nTOKEN=canary") -> str:
    return shell.file(encrypt_dotenv(text).decode(), ".env")


@pytest.fixture
def project(shell: Shell, monkeypatch: pytest.MonkeyPatch) -> Shell:
    """A project on a machine that has the key, but no sops."""
    shell.file(FILE, "compose.yaml")
    write_variables(shell)
    monkeypatch.chdir(shell.directory)
    monkeypatch.setenv("PATH", str(shell.directory))
    monkeypatch.setenv("SOPS_AGE_KEY", IDENTITY)
    return shell


def revisions(shell: Shell) -> dict[str, int]:
    return {row.name.rpartition("_")[2]: row.revision for row in shell.cluster.all(Service)}


def test_a_deploy_without_sops_changes_nothing(project: Shell) -> None:
    assert project.skep("deploy") == Exit.USAGE
    assert ".env:1:1: the file is encrypted with sops, which cannot be run" in project.err
    assert not [*project.cluster.all(Service), *project.cluster.all(Secret)]


def test_a_rejected_deploy_leaves_no_secrets(
    project: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stackfiles, "user_decryptor", lambda _: age_decryptor(IDENTITY))
    project.file(FILE.replace("[TOKEN]", """['A={{secret "gone"}}']""") + MISSING, "compose.yaml")
    assert project.skep("deploy") != 0
    assert "gone" in project.err
    assert not project.cluster.all(Secret)


@pytest.mark.slow
def test_only_services_with_a_changed_value_are_updated(project: Shell) -> None:
    assert project.skep(PREVIEW) == 0, project.err
    before = revisions(project)
    write_variables(project)
    assert project.skep(PREVIEW) == 0
    assert revisions(project) == before
    write_variables(project, "NEW=1\nPW=canary\nTOKEN=canary2")
    assert project.skep(PREVIEW) == 0
    assert "canary" not in project.out + project.err
    assert revisions(project) == {"web": before["web"], "mail": before["mail"] + 1}


def test_a_preview_uses_only_the_key_that_is_passed(project: Shell) -> None:
    assert project.skep("deploy --preview pr1") == Exit.USAGE
    assert "previews do not use your keys" in project.err
    project.file(FILE.replace("[TOKEN]", "[SOPS_AGE_KEY, 'A=$SOPS_AGE_KEY_FILE']"), "compose.yaml")
    key = project.file(f"# created: today\n{IDENTITY}\n", "key.txt")
    assert project.skep(f"{PREVIEW} --env SOPS_AGE_KEY_FILE={key}") == 0, project.err
    (mail,) = (row for row in project.cluster.all(Service) if row.name.endswith("mail"))
    assert mail.spec.task.run.env == (("A", ""),)


def test_commands_that_deploy_nothing_need_no_key(project: Shell) -> None:
    project.file("PW=1\nTOKEN=2", "plain.env")
    assert project.skep("deploy --env-file plain.env") == 0, project.err
    for line in ("stack config --quiet", "stack config", "ps", "down -y"):
        assert project.skep(line) == 0, project.err
        assert "ENC[" not in project.out + project.err


@pytest.mark.slow
def test_a_large_file_is_shared_by_many_services(project: Shell) -> None:
    write_variables(project, "\n".join(f"V{number}=value" for number in range(130)))
    services = "".join(f"\n  s{number}: {{command: x, env_file: .env}}" for number in range(2))
    project.file(f"name: shop\nservices:{services}", "compose.yaml")
    assert project.skep(PREVIEW) == 0, project.err
    assert len(project.cluster.all(Secret)) == 130


def test_ciphertext_is_rejected_where_it_cannot_be_decrypted(project: Shell) -> None:
    assert project.skep("service create --name a --env-file .env x") == Exit.USAGE
    assert "only a stack can own the secrets" in project.err
    data = (project.directory / ".env").read_bytes()
    assert project.skep(f"service create --name a --env {data.decode().split()[0]} x") != 0
    assert "still encrypted" in project.err
    with pytest.raises(BadRequest) as caught:
        stacks.read({"file": FILE, "files": {".env": b64encode(data).decode()}}, DOCKER)
    assert "cannot be decrypted here" in str(caught.value.problems)

    async def create() -> None:
        async with client.connect(ADDRESSES, identity="", deadline_s=5) as cluster:
            await cluster.secrets.create(SecretSpec(name="a", data=data))

    with pytest.raises(client.InvalidArgument, match="still encrypted"):
        asyncio.run(create())


def test_the_printed_stack_does_not_take_a_value_from_another_file(project: Shell) -> None:
    project.file(encrypt_dotenv("PW=production").decode(), "prod.env")
    project.file("name: shop\nservices: {web: {command: x, env_file: prod.env}}", "compose.yaml")
    assert project.skep("stack config") == 0, project.err
    project.file(project.out, "compose.yaml")
    assert project.skep(PREVIEW) == Exit.USAGE
    assert "variable 'prod.env:PW' is not set" in project.err


@pytest.mark.slow
@pytest.mark.parametrize("secrets", ["{}", "{db: {file: missing}}", "{db: {environment: UNSET}}"])
@pytest.mark.parametrize("place", ["%s", "post_start: [{command: x, %s}]"])
def test_an_invalid_secret_in_a_variable_is_one_error(
    project: Shell, secrets: str, place: str
) -> None:
    setting = place % """environment: {A: '{{secret "db"}}$PW'}"""
    text = f"name: shop\nservices: {{web: {{command: x, {setting}}}}}\nsecrets: {secrets}"
    project.file(text, "compose.yaml")
    assert project.skep(PREVIEW) == Exit.USAGE
    assert project.err.count("error:") == 1
    assert "skep secret create" not in project.err
