"""The front's side of the Watch service: client streams and event delivery."""
