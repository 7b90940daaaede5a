"""A tool's log that a test can read."""

from kvorum.tools.log import Log


def log_into(lines):
    """Returns a log that appends the text of each line."""
    return Log(lambda _kind, text: lines.append(text))
