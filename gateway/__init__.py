"""The TCP gateway, which forwards client connections to cluster members without parsing them."""
