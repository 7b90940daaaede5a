"""Password hashing and authentication tokens."""
