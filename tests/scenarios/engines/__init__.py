"""The state engines: changes between them, mixed groups, damage and full disks."""
