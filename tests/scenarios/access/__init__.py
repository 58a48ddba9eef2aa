"""Authentication, identities and encryption."""
