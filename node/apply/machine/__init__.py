"""The replicated state machine, with its leases, alarms and RBAC state."""
