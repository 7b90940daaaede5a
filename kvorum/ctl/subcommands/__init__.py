"""Subcommands of `kvorumctl`."""
