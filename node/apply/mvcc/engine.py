"""RocksDB options, opening and file handling for the MVCC store."""

import errno
import os
import re
import shutil
import struct
from functools import cache
from pathlib import Path
from tempfile import TemporaryFile
from typing import Final

from rocksdict import AccessType, BlockBasedOptions, Cache, DBCompressionType, Options, Rdict

from kvorum.base.runtime.memory import shares
from kvorum.base.runtime.platforms import if_supported
from kvorum.node.apply.host.quota import RESERVE_BYTES
from kvorum.node.apply.mvcc.errors import ReadFailed
from kvorum.node.links.references import blob_file_name

MIB: Final = 1 << 20


LARGE_VALUE_BYTES: Final = 1024
"""From format 3 on, a KeyValue of this size goes to a blob file, which RocksDB's compactions do not rewrite."""

BLOB_FILE_BYTES: Final = 32 * MIB

_BLOB_FILE: Final = re.compile(r"^blob_file_number: (\d+) .*total_blob_bytes: (\d+) .*garbage_blob_bytes: (\d+)", re.M)

_MANIFEST_BLOCK_BYTES: Final = 32 * 1024
_RECORD_HEADER: Final = struct.Struct("<4xHB")
"""A checksum, the length and the type. No record of the MANIFEST crosses the end of a block."""
_RECYCLABLE_RECORD_TYPES: Final = (5, 6, 7, 8, 11)


def _options(*, create: bool) -> Options:
    """RocksDB's settings. With a million keys of 256 bytes they make 700 MiB of files and 220 MiB resident after all
    were written; a fresh process opens the store in 0.6 s and holds 65 MiB, most of it the index of keys."""
    options = Options(raw_mode=True)
    options.create_if_missing(create)
    table = BlockBasedOptions()
    table.set_block_cache(Cache(shares.block_cache))
    table.set_block_size(8 * 1024)
    table.set_bloom_filter(10, False)
    table.set_format_version(5)
    options.set_block_based_table_factory(table)
    # Two memtables, normally of 32 MiB: smaller ones stall writers more often, larger ones cost their size in memory.
    options.set_write_buffer_size(shares.write_buffer)
    options.set_max_write_buffer_number(2)
    # Values are stored as they go out, and read at random: decompressing a block costs more than the read it saves.
    options.set_compression_type(DBCompressionType.none())
    options.set_level_compaction_dynamic_level_bytes(True)
    options.set_max_background_jobs(2)
    # Otherwise the last iterator of a view frees its memtables and deletes its files, within a step of apply.
    options.set_avoid_unnecessary_blocking_io(True)
    options.set_min_blob_size(LARGE_VALUE_BYTES)
    options.set_blob_file_size(BLOB_FILE_BYTES)
    options.set_max_open_files(800)
    # RocksDB reads blobs one at a time, so scans with a cold page cache depend on the kernel's read-ahead.
    options.set_advise_random_on_open(False)
    options.set_keep_log_file_num(2)
    options.set_max_log_file_size(4 * MIB)
    options.set_max_manifest_file_size(4 * MIB)
    options.set_stats_dump_period_sec(0)
    return options


def database_exists(path: str) -> bool:
    """Whether there is a database at `path`. Raises ReadFailed for data files without `CURRENT`: RocksDB would create
    an empty database there and delete them."""
    directory = Path(path)
    if (directory / "CURRENT").exists():
        return True
    # RocksDB creates its first .log file after CURRENT, so an interrupted creation leaves none.
    if directory.exists() and any(file.suffix in (".sst", ".blob", ".log") for file in directory.iterdir()):
        raise ReadFailed(f"Corruption: {directory / 'CURRENT'} is missing")
    return False


def _check_manifest(directory: Path) -> None:
    """Raises a database error for the record types that only RocksDB's own WAL may have. One flipped bit produces such
    a type, and RocksDB 9.8 then rereads that record for ever, with the GIL held and without testing its checksum."""
    file = directory / "CURRENT"
    try:
        if not (name := re.fullmatch(rb"(MANIFEST-\d+)\n", file.read_bytes())):
            raise Exception(f"Corruption: {file} does not name a MANIFEST")
        file = directory / name[1].decode()
        data = file.read_bytes()
    except OSError as error:
        raise Exception(f"IO error: {error.strerror}: reading {file}") from error
    for block_start in range(0, len(data), _MANIFEST_BLOCK_BYTES):
        offset, block_end = block_start, min(block_start + _MANIFEST_BLOCK_BYTES, len(data))
        while offset + _RECORD_HEADER.size <= block_end:
            length, record_type = _RECORD_HEADER.unpack_from(data, offset)
            if length == record_type == 0:
                break  # RocksDB skips the rest of this block, where a power failure may have left part of a record.
            if record_type in _RECYCLABLE_RECORD_TYPES:
                raise Exception(f"Corruption: invalid record type {record_type} at offset {offset} of {file}")
            offset += _RECORD_HEADER.size + length


def link_files(path: str, links: str) -> None:
    for file in Path(path).iterdir():
        if file.suffix != ".json":
            Path(links, file.name).symlink_to(file.absolute())


def utf8_path(path: str) -> str:
    """rocksdict takes only UTF-8 paths. It reaches another directory through a descriptor, which then stays open."""
    try:
        return os.fsencode(path).decode()
    except UnicodeDecodeError:
        if Path(path).name.isascii():
            return f"{utf8_path(str(Path(path).parent))}/{Path(path).name}"
    status = Path(path).stat()
    return f"/proc/self/fd/{_open_once(path, os.getpid(), status.st_dev, status.st_ino)}"


@cache
def _open_once(directory: str, *_identity: int) -> int:
    return os.open(directory, os.O_PATH)


def open_rocksdb(path: str, *, read_only: bool, blobs: bool = False) -> Rdict:
    """`blobs` only affects the files that are written: existing blob files are read either way."""
    if exists := database_exists(path):
        _check_manifest(Path(path))
    options = _options(create=not exists)
    options.set_enable_blob_files(blobs)
    access = AccessType.read_only() if read_only else AccessType.read_write()
    # Without `column_families` rocksdict takes the table options from the OPTIONS file, with an 8 MiB block cache.
    return Rdict(utf8_path(path), options, column_families={"default": options}, access_type=access)


def listed_blob_files(db: Rdict) -> dict[str, int]:
    """The blob files in the MANIFEST, which `live_files` omits, with their live bytes; the oldest first."""
    listing = db.property_value("rocksdb.sstables") or ""
    found = _BLOB_FILE.findall(listing.rpartition("--- blob files ---")[2])  # the tables' lines have whole keys
    return {blob_file_name(int(number)): int(total) - int(garbage) for number, total, garbage in found}


def margin_bytes(unflushed_bytes: int) -> int:
    """The free space that a rewrite leaves for concurrent writes, above the threshold of the NOSPACE alarm."""
    return 2 * unflushed_bytes + RESERVE_BYTES + 4 * MIB


def check_space(path: str, size_bytes: int, unflushed_bytes: int) -> None:
    """Raises a database error unless `size_bytes` fit in the directory. Only an allocation reveals a user's quota."""
    needed_bytes = size_bytes + margin_bytes(unflushed_bytes)
    try:
        if shutil.disk_usage(path).free < needed_bytes:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        with TemporaryFile(dir=path) as file, if_supported():
            os.posix_fallocate(file.fileno(), 0, size_bytes + 1)
    except OSError as error:
        raise Exception(f"IO error: {error.strerror}: rewriting {path} needs {needed_bytes} bytes") from error
