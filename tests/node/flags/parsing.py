"""Wrappers around `parse` that take a command line, an environment and fake files."""

from collections.abc import Mapping

from kvorum.node.config import Config
from kvorum.node.flags import Exit, Start, parse

DEFAULT_HOST = "10.9.8.7"


def run(
    *arguments: str, environ: Mapping[str, str] | None = None, files: Mapping[str, bytes] | None = None
) -> Start | Exit:
    def read_file(path: str) -> bytes:
        if files is None or path not in files:
            raise FileNotFoundError(2, "No such file or directory", path)
        return files[path]

    return parse(["kvorum", *arguments], environ or {}, read_file, lambda: DEFAULT_HOST)


def config(
    *arguments: str, environ: Mapping[str, str] | None = None, files: Mapping[str, bytes] | None = None
) -> Config:
    result = run(*arguments, environ=environ, files=files)
    assert isinstance(result, Start), result
    return result.config


def error(
    *arguments: str, environ: Mapping[str, str] | None = None, files: Mapping[str, bytes] | None = None
) -> tuple[str, str]:
    """The last log message and its `error` field, for a command line that exits with status 1."""
    result = run(*arguments, environ=environ, files=files)
    assert isinstance(result, Exit)
    assert (result.code, result.stdout, result.stderr) == (1, "", "")
    note = result.log_records[-1]
    return note.msg, str(note.fields["error"])
