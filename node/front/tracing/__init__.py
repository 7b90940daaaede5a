"""OpenTelemetry tracing of client requests in the front."""
