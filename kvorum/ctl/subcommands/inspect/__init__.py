"""The subcommands that show a cluster's endpoints, clients, metrics and audit logs."""
