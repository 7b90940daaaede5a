"""Generates the flag, metric and Python API references in docs/reference: python -m ops.reference"""
