"""The audit log and intrusion alerts."""
