"""Users, roles and what they may do: the replicated part, a core without clocks, chance or hashing."""
