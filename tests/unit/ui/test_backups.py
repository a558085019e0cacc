"""The plans and offers of the Backups and Volumes pages."""

from __future__ import annotations

from typing import Any

import pytest

from skep.domain.base import replace
from skep.domain.messages.peers import PEER_PORT_ATTRIBUTE
from skep.domain.principal import DataRestriction
from skep.domain.rows.backups import Backup, RepositoryLocation
from skep.domain.rows.operations import Operation, OperationKind, OperationPhase
from skep.domain.rows.recovery import Recovery
from skep.domain.rows.users import UserRole
from skep.ui.calls import BadRequest
from skep.ui.changes import plan_or_apply
from tests.support.inprocess.restores import (
    kill_database_node,
    list_restores,
    queue_restore_without_a_node,
    wait_for,
)
from tests.support.inprocess.restores import nodes as nodes
from tests.support.inprocess.shell import Shell, call, succeed
from tests.support.ui import list_offers, plan_and_apply, read_page

pytestmark = pytest.mark.slow


def read_offers(shell: Shell, role: UserRole = UserRole.ADMIN) -> dict[str, Any]:
    page = call(shell, lambda sdk: read_page(sdk, "volume", role, ref="shop_data"))
    return {offer.get("title", ""): offer for offer in list_offers(page)}


def use(shell: Shell, offer: dict[str, Any]) -> Any:
    return call(shell, lambda sdk: plan_and_apply(sdk, offer["change"], **offer["params"]))


def test_a_restore_can_be_undone_and_its_command_works(shell: Shell) -> None:
    plan = use(shell, read_offers(shell)["Restore backup files of shop_data"])
    assert plan["is_dangerous"]
    assert plan["effects"][0].endswith("and restart shop_db, shop_web?")
    wait_for(shell, OperationPhase.COMPLETED)
    undo = read_offers(shell)["Undo the restore of shop_data"]
    plan = call(shell, lambda sdk: plan_or_apply(sdk, undo["change"], undo["params"]))
    succeed(shell, plan["command"].removeprefix("skep ") + " --yes --detach")
    assert sorted(row.parts[0].retained is None for row in list_restores(shell)) == [False, True]


def test_a_confirmation_restores_only_once(shell: Shell) -> None:
    offer = read_offers(shell)["Restore backup files of shop_data"]
    confirmed = {**offer["params"], "is_confirmed": True, "digest": use(shell, offer)["digest"]}
    wait_for(shell, OperationPhase.COMPLETED)
    call(shell, lambda sdk: plan_or_apply(sdk, offer["change"], confirmed))
    assert len(list_restores(shell)) == 1


def test_a_key_that_the_cli_has_printed_is_confirmed_without_showing_it(shell: Shell) -> None:
    step = call(shell, lambda sdk: read_page(sdk, "backups"))["setup"]["steps"][-1]
    assert step["status"] == ["warning", "not confirmed"]
    assert not use(shell, step["offers"][-1])["result"]["text"]
    assert call(shell, lambda sdk: sdk.backup_policy.get()).is_key_saved


def test_a_recovery_uses_the_selected_backup(shell: Shell) -> None:
    kill_database_node(shell)
    page = call(shell, lambda sdk: read_page(sdk, "volume", ref="shop_data"))
    offer = next(row for row in list_offers(page) if row["params"].get("choice") == "dump")
    plan = use(shell, offer)
    assert plan["command"] == "skep volume recover shop_db --backup dump --allow-empty"
    assert "shop_logs" in plan["effects"][0]
    assert {part.backup_id for part in list_restores(shell)[0].parts} == {"dump", ""}


def test_a_volume_does_not_hide_the_recovery_of_a_service_with_its_name(shell: Shell) -> None:
    succeed(shell, "volume create shop_db")
    kill_database_node(shell)
    page = call(shell, lambda sdk: read_page(sdk, "volume", ref="shop_data"))
    use(shell, next(row for row in list_offers(page) if row["params"].get("choice") == "dump"))
    assert {part.volume for part in list_restores(shell)[0].parts} == {"shop_data", "shop_logs"}


def test_pending_restore_of_an_unused_volume_replaces_the_advice_to_start_empty(
    shell: Shell,
) -> None:
    queue_restore_without_a_node(shell)
    succeed(shell, "service rm shop_db")
    page = call(shell, lambda sdk: read_page(sdk, "volume", ref="shop_data"))
    assert "--empty" not in str(page)
    assert "'skep operation wait restore'" in page["warnings"][0]
    succeed(shell, "operation cancel restore")
    page = call(shell, lambda sdk: read_page(sdk, "volume", ref="shop_data"))
    assert "'skep volume recover shop_data --empty'" in page["warnings"][0]


def test_cluster_restore_replaces_the_offer_to_start_empty(shell: Shell) -> None:
    succeed(shell, f"node rm --force {kill_database_node(shell)}")
    assert "Recover shop_db without its data" in read_offers(shell)
    repository = RepositoryLocation(destination="offsite", path="cluster")
    recovery = Recovery(repository=repository, node_count=10)
    shell.cluster.put(Operation(id="recovery", kind=OperationKind.RECOVERY, recovery=recovery))
    page = call(shell, lambda sdk: read_page(sdk, "volume", ref="shop_data"))
    assert not page["recoveries"]
    assert "follow it with 'skep cluster restore'" in page["warnings"][0]


def test_completed_operation_with_a_warning_is_not_shown_as_good(shell: Shell) -> None:
    use(shell, read_offers(shell)["Restore backup files of shop_data"])
    wait_for(shell, OperationPhase.COMPLETED)
    [restore] = shell.cluster.all(Operation)
    for warning, severity in (("", "good"), ("temporary files may remain", "warning")):
        shell.cluster.put(restore, warning=warning)
        [finished] = call(shell, lambda sdk: read_page(sdk, "operations"))["finished"]
        [activity] = call(shell, lambda sdk: read_page(sdk, "backups"))["activity"]
        assert finished["status"][0] == activity["status"][0] == severity


def test_only_those_who_may_read_a_backup_are_offered_its_restore(shell: Shell) -> None:
    succeed(shell, f"user create anna --role deployer --stack shop --file {shell.directory / 'a'}")
    dump = next(row for row in shell.cluster.all(Backup) if row.id == "dump")
    shell.cluster.put(dump, restriction=DataRestriction(stacks=("bank",)))
    shell.cluster.act_as("anna")
    assert read_offers(shell, UserRole.DEPLOYER).keys() == {
        "Back up shop_data",
        "Restore backup files of shop_data",
        "Verify backup files of shop_data",
    }
    assert call(shell, lambda sdk: read_page(sdk, "backups", UserRole.DEPLOYER))["setup"] is None


def test_plans_start_nothing_and_have_no_credentials(shell: Shell) -> None:
    for node in map(shell.cluster.node, ("w1", "w2", "w3")):
        attributes = tuple(sorted((*node.description.attributes, (PEER_PORT_ATTRIBUTE, "7400"))))
        description = replace(node.description, attributes=attributes, address="10.0.0.1")
        shell.cluster.put(node, description=description)
    offer = read_offers(shell)["Move shop_data"]
    params = {**offer["params"], "node": offer["fields"][0]["options"][0]}
    plan = call(shell, lambda sdk: plan_or_apply(sdk, "move-volume", params))
    assert plan["effects"][0].startswith("shop_data, shop_logs will be copied")
    assert not shell.cluster.all(Operation)
    params = {"name": "s3", "kind": "s3", "key_id": "hidden", "secret": "hidden"}

    def add(url: str) -> Any:
        return call(shell, lambda sdk: plan_or_apply(sdk, "add-destination", params | {"url": url}))

    assert "hidden" not in str(add("s3:https://example.com/bucket"))
    with pytest.raises(BadRequest, match="without a password") as error:
        add("s3:https://user:hidden@example.com/bucket")
    assert "hidden" not in str(error.value)
