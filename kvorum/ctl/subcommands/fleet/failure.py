"""The error after which a renderer keeps its last good files."""


class RenderFailed(Exception):
    """Its text may quote keys, values and a command's output, so it must be escaped before it is shown."""
