"""Masters whose state store does not fit into memory."""
