"""The reads and changes of a cluster that several families of commands make."""
