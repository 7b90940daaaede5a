"""`tree`: what it draws, from how few reads."""

from kvorum.ctl.subcommands.tree import tree_lines
from kvorum.pb.mvcc_pb2 import KeyValue
from kvorum.pb.rpc_pb2 import RangeRequest, RangeResponse
from kvorum.ranges import covers


class Store:
    """Answers reads of keys."""

    def __init__(self, *keys):
        self.keys = sorted(keys)
        self.asked = 0

    def __call__(self, request: RangeRequest) -> RangeResponse:
        self.asked += 1
        found = [key for key in self.keys if covers(request.key, request.range_end, key)]
        kept = [] if request.count_only else found[: request.limit or None]
        return RangeResponse(kvs=[KeyValue(key=key) for key in kept], count=len(found))


def lines(store, folder=b"", depth=3, most=5):
    return list(tree_lines(store, folder, b"/", 0, depth, most))


def test_keys_in_folders():
    store = Store(b"/a/1", b"/a/2", b"/a/b/3", b"/c", b"x", b"z/", b"\xff/k")
    assert lines(store) == [
        "├── /  (4 keys)",
        "│   ├── a/  (3 keys)",
        "│   │   ├── 1",
        "│   │   ├── 2",
        "│   │   └── b/  (1 key)",
        "│   └── c",
        "├── x",
        "├── z/  (1 key)",
        '│   └── ""',
        '└── "\\xff/"  (1 key)',
        "    └── k",
    ]


def test_no_more_is_read_than_is_shown():
    store = Store(*(b"/%d/%d" % (folder, key) for folder in range(100) for key in range(50)))
    assert lines(store, b"/", depth=1, most=2) == ["├── 0/  (50 keys)", "├── 1/  (50 keys)", "└── … 4900 more keys"]
    assert store.asked == 5


def test_the_last_folder_of_all():
    assert lines(Store(b"\xff\xff/1")) == ['└── "\\xff\\xff/"  (1 key)', "    └── 1"]
