"""What a mount does unless an option says otherwise."""
