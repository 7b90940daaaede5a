"""The measurement of a release, which writes the tables of docs/speed.md and the chart of README.md."""
