"""Cases of `make bench`."""
