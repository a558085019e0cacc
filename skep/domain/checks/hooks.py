"""Engine-specific validation of a service's hooks."""

from __future__ import annotations

from skep.domain.spec.hooks import Hook
from skep.domain.spec.imagename import parse_image
from skep.domain.spec.service import PROCESS, RunSpec
from skep.errors import Rejected, invalid_field

# The limit applies to each kind of hook. Hooks run sequentially and delay the task.
HOOKS_LIMIT = 20


def check_hooks(run: RunSpec, field: str, engine: str) -> None:
    """Raise Rejected if the engine cannot run one of the hooks."""
    for name in ("pre_start", "post_start", "pre_stop"):
        hooks: tuple[Hook, ...] = getattr(run, name)
        if len(hooks) > HOOKS_LIMIT:
            raise invalid_field(
                f"{field}.{name}", f"too many hooks: {len(hooks)}, the limit is {HOOKS_LIMIT}"
            )
        for index, hook in enumerate(hooks):
            where = f"{field}.{name}[{index}]"
            if engine == PROCESS:
                _check_process(hook, where)
            elif hook.image:
                try:
                    parse_image(hook.image)
                except Rejected as error:
                    raise invalid_field(f"{where}.image", str(error)) from None


def _check_process(hook: Hook, field: str) -> None:
    if not hook.command or not hook.command[0]:
        raise invalid_field(f"{field}.command", "'command' is required")
    if hook.user:
        raise invalid_field(
            f"{field}.user",
            "'user' is not supported with the 'process' engine, where hooks run as the service's "
            "user",
        )
    for name, value in (("image", hook.image), ("privileged", hook.is_privileged)):
        if value:
            raise invalid_field(field, f"'{name}' requires a container; use the 'docker' engine")
