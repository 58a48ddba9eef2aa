"""The journal of a mount: closed files and changes of names outlive its process."""
