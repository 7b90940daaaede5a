"""Whether a listener still trusts the CA of a connected client."""

import pytest
from cryptography.hazmat.primitives.serialization import Encoding

from kvorum.base.net.certificates import new_key_pair
from kvorum.base.net.cluster_secret import ClusterSecret
from kvorum.base.wire.tls.issuers import TrustedCas, read_issuers

END_S = 2_000_000_000


def der(*pairs):
    return tuple(pair.certificate.public_bytes(Encoding.DER) for pair in pairs)


ROOT, NAMESAKE = (new_key_pair(None, "etcd-ca", (), 0, END_S) for _ in range(2))
EXTENDED = new_key_pair(None, "etcd-ca", (), 0, END_S + 1, key=ROOT.key)
INTERMEDIATE = new_key_pair(ROOT, "issuing", (), 0, END_S)


@pytest.mark.parametrize(
    ("chain", "bundle", "is_trusted"),
    [
        ((ROOT,), (NAMESAKE, ROOT), True),
        ((ROOT,), (NAMESAKE,), False),
        ((ROOT,), (EXTENDED,), True),
        ((ROOT,), (INTERMEDIATE,), False),
        ((INTERMEDIATE, ROOT), (INTERMEDIATE,), True),
        ((INTERMEDIATE,), (ROOT,), True),
    ],
)
def test_trust_follows_the_key_of_any_ca_in_the_chain(chain, bundle, is_trusted):
    assert TrustedCas(der(*bundle), b"").trusts(read_issuers(der(*chain))) is is_trusted


def test_resumed_session_is_judged_only_if_its_issuer_is_unambiguous():
    (leaf,) = der(INTERMEDIATE)
    assert TrustedCas(der(ROOT), b"").issuers_by_name(leaf) == read_issuers(der(ROOT))
    assert TrustedCas(der(ROOT, NAMESAKE), b"").issuers_by_name(leaf) is None


def test_only_a_rotation_drops_a_trusted_ca():
    first, unrelated = ClusterSecret.create(0), ClusterSecret.create(0)
    own = der(new_key_pair(first.client_cas[0], "", (), 0, END_S))[0]
    rotating = TrustedCas(der(*first.rotated(0).client_cas), own)
    assert rotating.will_drop(read_issuers(der(*first.tenant_cas)))
    assert not TrustedCas(der(*first.client_cas, *unrelated.client_cas), own).will_drop(
        read_issuers(der(*first.client_cas))
    )
