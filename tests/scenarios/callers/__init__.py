"""What programs get from mounts that can inspect them fully, in part or not at all."""
