"""Earlier releases: their data, their output, and upgrades from them."""
