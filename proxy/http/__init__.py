"""The proxy's HTTP endpoints: health, metrics, console and JSON gateway."""
