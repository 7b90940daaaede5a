"""Grants and revokes one permission of a role, in steps, because a role may have very many (A41 to A43)."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Sequence
from itertools import batched
from operator import attrgetter
from typing import NamedTuple

from kvorum import errors
from kvorum.base.protocol.access_losses import ANY_USER, EVERYTHING, MAX_LOSSES, Loss
from kvorum.base.protocol.identities import USER_VARIABLE
from kvorum.base.protocol.ranges import end_of_prefix
from kvorum.errors import ApiError
from kvorum.node.apply.mvcc import steps
from kvorum.node.apply.mvcc.steps import Steps
from kvorum.pb.auth_pb2 import Permission
from kvorum.pb.identity_pb2 import StoredRole

_SEARCHED_PER_ROW = 8


class Edit(NamedTuple):
    """Replaces a role's permissions for one key range."""

    role: str
    is_per_user: bool
    key: bytes
    range_end: bytes
    granted: Permission | None
    """None revokes the permission."""


def apply_edit(role: StoredRole, edit: Edit) -> Steps[tuple[StoredRole, list[Loss]]]:
    """Returns the changed copy of a role, and what its users may no longer read. Raises PermissionNotGranted."""
    held = role.per_user if edit.is_per_user else role.keyPermission
    positions = yield from _find(held, edit.key, edit.range_end)
    if edit.granted is None and not positions:
        raise ApiError(errors.PERMISSION_NOT_GRANTED)
    was_readable = any(held[position].permType != Permission.WRITE for position in positions)
    is_readable = edit.granted is not None and edit.granted.permType != Permission.WRITE
    losses = [_loss_of(edit.key, edit.range_end, edit.is_per_user)] if was_readable and not is_readable else []
    changed = StoredRole()
    changed.CopyFrom(role)
    permissions = changed.per_user if edit.is_per_user else changed.keyPermission
    for position in reversed(positions):
        del permissions[position]
    if edit.granted is not None:
        permissions.insert(bisect_right(permissions, edit.key, key=attrgetter("key")), edit.granted)
    return changed, losses


def _find(permissions: Sequence[Permission], key: bytes, range_end: bytes) -> Steps[list[int]]:
    """The positions of the permissions for a range. An imported role may have several, and in any order."""
    positions: list[int] = []
    batches = batched(enumerate(permissions), steps.STEP_ROWS * _SEARCHED_PER_ROW, strict=False)
    for number, batch in enumerate(batches):
        if number:
            yield
        positions += [position for position, held in batch if held.key == key and held.range_end == range_end]
    return positions


def losses_of_deleted(role: StoredRole) -> list[Loss]:
    """What the users of a deleted role may no longer read."""
    if len(role.keyPermission) + len(role.per_user) > MAX_LOSSES:
        return [EVERYTHING]
    shared = [_loss_of(held.key, held.range_end, is_per_user=False) for held in role.keyPermission]
    return shared + [_loss_of(held.key, held.range_end, is_per_user=True) for held in role.per_user]


def _loss_of(key: bytes, range_end: bytes, is_per_user: bool) -> Loss:
    """For a per-user permission, the loss of all keys that begin with the text before the user's name."""
    if not is_per_user:
        return Loss(ANY_USER, key, range_end)
    prefix = key.partition(USER_VARIABLE)[0]
    return Loss(ANY_USER, prefix, end_of_prefix(prefix))
