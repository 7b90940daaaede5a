"""The apply process's work for named keyspaces outside the state machine: events, timers and clean-up."""
