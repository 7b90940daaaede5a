"""Serves named keyspaces under /ks/, with one instance of the front's services for each that is in use."""
