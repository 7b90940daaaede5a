"""The subcommands that create, check and maintain a cluster."""
