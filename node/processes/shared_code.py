"""The larger modules that several of a member's processes use. The supervisor imports them before it forks.

Each process then imports the rest of its code, in parallel with the others.
"""

import kvorum.base.wire.exchange
import kvorum.base.wire.grpc.calls
import kvorum.base.wire.server
import kvorum.base.wire.transport.acceptor
import kvorum.node.check
import kvorum.node.links.events
import kvorum.node.links.link_zmq
import kvorum.node.links.state
import kvorum.node.links.stats
import kvorum.node.links.watches
import kvorum.node.membership
import kvorum.node.processes.event_loop
import kvorum.pb.operator_pb2  # noqa: F401
