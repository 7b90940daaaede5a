"""The proxy's configuration: flags, files, certificates and dialing options."""
