"""A host directory behind a volume stays out of a deployer's reach in all of its copies."""

from __future__ import annotations

import pytest

from skep.cli.context import userfile
from skep.domain.rows.users import UserRole
from skep.identity import certificates, credentials_file
from tests.e2e.container_site import Site, site
from tests.support.commands import Commands

__all__ = ["site"]

STACK = """
services:
  NAME:
    {COMMON, volumes: ["data:/data"],
     deploy: {QUICK, placement: {constraints: [node.hostname == w1]}}}
volumes: {data: {external: true, name: VOLUME}}
"""


def create_deployer(site: Site) -> Commands:
    key, cluster, identity = certificates.new_key(), site.cluster, site.directory / "anna"
    user = cluster.sdk.users.create(
        "anna", UserRole.DEPLOYER, certificates.public_key(key), stacks=("own*",)
    )
    addresses = cluster._plan()[1].control_addresses()
    issued = credentials_file.from_issued(addresses, user.to_issued_identity(), key)
    userfile.install_identity(identity, issued)
    variables = {"SKEP_ADDRESS": ",".join(addresses), "SKEP_IDENTITY": str(identity)}
    return Commands(cluster.environ | variables)


@pytest.mark.timeout(280)
def test_copies_of_a_volume_that_only_the_node_knows_to_be_admin_only(site: Site) -> None:
    host = site.directory / "host"
    host.mkdir()
    (host / "file").write_text("canary")
    options = {"type": "none", "o": "bind", "device": str(host)}
    site.engines["w1"].call("POST", "/volumes/create", {"Name": "own_host", "DriverOpts": options})
    site.deployed("own", STACK.replace("NAME", "agent").replace("VOLUME", "own_host"))
    anna, archive = create_deployer(site), str(site.directory / "out.tar")

    def check_denied(*words: str) -> None:
        result = anna.run(*words)
        assert result.returncode != 0
        assert "only admins" in result.stderr

    site.skep("backup", "run", "own_host")
    check_denied("backup", "verify", "own_host", "--check", "cat /data/file")
    verified = site.cluster.run("backup", "verify", "own_host", "--check", "tr a-z A-Z </data/file")
    assert "CANARY" in verified.stdout + verified.stderr
    [id_] = (
        row.id for row in site.cluster.sdk.operations.list(include_finished=True) if row.restore
    )
    assert "CANARY" in site.skep("operation", "ls", "--format", "json", id_)
    inspected = anna.run("operation", "ls", "--format", "json", id_)
    assert (inspected.returncode, "CANARY" in inspected.stdout) == (0, False)

    site.skep("stack", "rm", "--force", "own")
    check_denied("backup", "restore", "own_host", "--to", "own_copy")
    site.skep("backup", "restore", "own_host", "--to", "own_copy", "--node", "w1")
    check_denied("volume", "export", "own_copy", archive)
    site.deployed("own", STACK.replace("NAME", "copy").replace("VOLUME", "own_copy"))
    assert site.inside("own_copy.1", "cat /data/file") == "canary"
    check_denied("exec", "own_copy.1", "--", "cat", "/data/file")
    check_denied("stack", "deploy", "-c", str(site.directory / "own.yml"), "own2")
