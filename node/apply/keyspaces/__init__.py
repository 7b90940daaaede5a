"""The apply process's work for keyspaces outside the state machine: events, timers and clean-up."""
