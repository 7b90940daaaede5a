"""`kvorumctl revert`: writes a range back to an earlier state, from history or from a backup."""
