"""The commands for a fleet's machines: `render` keeps files in step with keys, and `register` announces a service.

`rollout status` reads the renderers' reports. The client's recipes do all the work with the cluster.
"""
