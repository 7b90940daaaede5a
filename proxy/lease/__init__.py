"""Coalesces the lease keep-alives of many proxy clients into few upstream renewals."""
