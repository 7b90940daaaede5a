"""`kvorumctl migrate`: copies v2 keys from a running cluster to kvorum's v2 tree or to v3 keys."""
