"""Input parsing and output formatting for `kvorumctl`."""
