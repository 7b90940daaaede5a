"""The front's HTTP endpoints: health, metrics, version, and their access rules."""
