"""The messages of proto/kvorum/pb/relay.proto, written by `make proto`."""

from kvorum.pb import rpc_pb2
from kvorum.pb.pool import build

build(globals(), b'\n\x15kvorum/pb/relay.proto\x12\x06kvorum\x1a\x13kvorum/pb/rpc.proto"3\n\x15RelayedRenewalRequest\x12\n\n\x02ID\x18\x01 \x01(\x03\x12\x0e\n\x05token\x18\xe8\x07 \x01(\x0c"\x8c\x01\n\x16RelayedRenewalResponse\x12,\n\x06header\x18\x01 \x01(\x0b2\x1c.etcdserverpb.ResponseHeader\x12\n\n\x02ID\x18\x02 \x01(\x03\x12\x0b\n\x03TTL\x18\x03 \x01(\x03\x12\x13\n\nerror_code\x18\xe8\x07 \x01(\r\x12\x16\n\rerror_message\x18\xe9\x07 \x01(\tb\x06proto3')
