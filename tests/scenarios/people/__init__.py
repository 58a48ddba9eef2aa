"""What users do for themselves, and what an admin does for them."""
