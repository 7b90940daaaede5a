"""--join: members that create a cluster on the operator's command, join a running one, and repair themselves."""
