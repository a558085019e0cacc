"""Calls the web UI's reads and changes as the browser does, without HTTP."""

from __future__ import annotations

import json
from typing import Any

from skep.client import Cluster
from skep.domain.rows.users import UserRole
from skep.ui.changes import perform_read, plan_or_apply


async def plan_and_apply(sdk: Cluster, name: str, /, **params: object) -> dict[str, Any]:
    """Plan a change and confirm it. Return the plan, with the outcome as "result"."""
    plan = await plan_or_apply(sdk, name, params)
    confirmed = {"is_confirmed": True, **{key: plan[key] for key in ("digest", "confirmation")}}
    result = await plan_or_apply(sdk, name, {**params, **confirmed})
    assert result.get("is_applied"), f"the plan changed from {plan} to {result}"
    return {**plan, "result": result}


async def read_page(
    sdk: Cluster, name: str, role: UserRole = UserRole.ADMIN, /, **params: object
) -> Any:
    """Return the data of a read, as a user with this role receives it."""
    return json.loads(bytes(await perform_read(sdk, role, name, params)))


def list_offers(data: object) -> list[dict[str, Any]]:
    """Return all offers in the data of a read."""
    if isinstance(data, dict):
        return [data] if {"change", "label"} <= data.keys() else list_offers([*data.values()])
    return [offer for item in data for offer in list_offers(item)] if isinstance(data, list) else []
