"""The gRPC proxy, which multiplexes many clients onto a few upstream streams."""
