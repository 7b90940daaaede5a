"""The apply process's access to the operating system: clock, threads, subprocesses and disk."""
