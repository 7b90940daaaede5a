"""Merges the recordings of several processes into one profile in pprof's format. Pure."""

import gzip
from collections.abc import Mapping

from kvorum.pb.profile_pb2 import Profile
from kvorum.server.profiling.agent import Recording
from kvorum.server.profiling.sampler import PERIOD_NS, Frame


def encode_profile(recordings: Mapping[str, Recording], start_ns: int, duration_ns: int) -> bytes:
    """Each stack has its process as the root, so that a flame graph is divided by process."""
    profile = Profile(time_nanos=start_ns, duration_nanos=duration_ns, period=PERIOD_NS)
    strings = {"": 0}
    functions: dict[tuple[str, str], int] = {}
    locations: dict[Frame, int] = {}

    def string(text: str) -> int:
        return strings.setdefault(text, len(strings))

    def location(name: str, file: str = "", line: int = 0) -> int:
        if (name, file) not in functions:
            functions[name, file] = len(functions) + 1
            profile.function.add(id=len(functions), name=string(name), filename=string(file))
        if (name, file, line) not in locations:
            locations[name, file, line] = len(locations) + 1
            added = profile.location.add(id=len(locations), mapping_id=1)
            added.line.add(function_id=functions[name, file], line=line)
        return locations[name, file, line]

    profile.sample_type.add(type=string("samples"), unit=string("count"))
    profile.period_type.CopyFrom(profile.sample_type.add(type=string("cpu"), unit=string("nanoseconds")))
    # Without this, pprof would look for a binary, or request symbols from the server.
    profile.mapping.add(id=1, filename=string("kvorum"), has_functions=True, has_filenames=True, has_line_numbers=True)
    for name, recording in recordings.items():
        if "error" in recording:
            profile.comment.append(string(f"Process {name} is missing: {recording['error']}"))
        frame_ids = [location(*frame) for frame in recording["frames"]]
        for process, thread, stack, cpu_ns in recording["samples"]:
            ids = [frame_ids[index] for index in stack] or [location(f"[{process} thread {thread}]")]
            sample = profile.sample.add(
                location_id=[*ids, location(f"[{process}]")], value=[round(cpu_ns / PERIOD_NS), cpu_ns]
            )
            sample.label.add(key=string("process"), text=string(process))
            sample.label.add(key=string("thread"), text=string(thread))
    profile.string_table.extend(strings)
    return gzip.compress(profile.SerializeToString(), mtime=0)
