"""The states of upstream watches and of parked watches' authorization, with their transitions."""

from __future__ import annotations

from enum import Enum, auto
from typing import Final


class UpstreamState(Enum):
    QUEUED = auto()
    """Its create is not sent yet. Every watch returns here when its stream is reopened."""
    CREATING = auto()
    ACTIVE = auto()
    MOVING = auto()
    """It delivers until the member confirms its cancellation, and is then replaced on another stream."""
    CLOSED = auto()


UPSTREAM_TRANSITIONS: Final = {
    UpstreamState.QUEUED: (UpstreamState.CREATING, UpstreamState.QUEUED, UpstreamState.CLOSED),
    UpstreamState.CREATING: (UpstreamState.ACTIVE, UpstreamState.QUEUED, UpstreamState.CLOSED),
    UpstreamState.ACTIVE: (UpstreamState.MOVING, UpstreamState.QUEUED, UpstreamState.CLOSED),
    UpstreamState.MOVING: (UpstreamState.QUEUED, UpstreamState.CLOSED),
    UpstreamState.CLOSED: (),
}


class Authorization(Enum):
    VALID = auto()
    STALE = auto()
    """The group's authorization round has changed since the watches were parked."""
    CHECKING = auto()
    """The check is repeated if the round changes again. A denial cancels the watches."""


AUTHORIZATION_TRANSITIONS: Final = {
    Authorization.VALID: (Authorization.STALE,),
    Authorization.STALE: (Authorization.CHECKING,),
    Authorization.CHECKING: (Authorization.VALID,),
}
