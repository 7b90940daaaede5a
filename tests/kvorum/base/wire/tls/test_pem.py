"""Layouts of a certificate that a JWT's public key may have."""

import pytest

from kvorum.base.wire.tls.pem import load_leaf
from tests.kvorum.base.wire.tls.matrix import cases


@pytest.mark.parametrize(("old", "new"), [(b"-----BEGIN", b"  -----BEGIN"), (b"-----\n", b"-----\nComment: a\n\n")])
def test_indented_certificate_or_one_with_a_header_loads(tmp_path, old, new):
    data = cases()["plain"].write(tmp_path)[0].read_bytes()
    assert load_leaf(data.replace(old, new, 1)) == load_leaf(data)


def test_indented_leaf_is_not_mistaken_for_the_ca_after_it(tmp_path):
    leaf, _, ca = (path.read_bytes() for path in cases()["plain"].write(tmp_path))
    assert load_leaf(b"  " + leaf + ca) == load_leaf(leaf)
