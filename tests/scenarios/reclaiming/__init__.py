"""Space that comes back: dead bytes, full clusters and overwritten images."""
