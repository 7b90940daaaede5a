"""Member startup: cluster bootstrap, joining, discovery and the initial corruption check."""
