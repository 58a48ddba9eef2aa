"""Free space, early purges and history allowances."""
