"""`kvorumctl cluster apply` and `cluster export`: a cluster's settings, users, roles and keyspaces as one file.

`reader` turns the file into a `Declaration`, and `live` reads a `State`. From these two, the pure `planner` computes
the diff and the steps, which `live` executes. No progress is stored: the next run plans from what it finds.
"""
