"""The subcommands that manage users, roles, certificates and the cluster's secret."""
