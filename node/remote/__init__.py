"""Queries other members over HTTP at their peer URLs, and checks their responses."""
