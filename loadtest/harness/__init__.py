"""The environment that servers under test run in."""
