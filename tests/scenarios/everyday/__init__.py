"""What everyday programs cost for every kind of user, mount and directory."""
