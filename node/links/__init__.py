"""Inter-process communication within a member: sockets, flow control and message formats."""
