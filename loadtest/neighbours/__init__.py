"""The noisy-neighbour benchmark: what one tenant costs another, with a row for each kind of load."""
