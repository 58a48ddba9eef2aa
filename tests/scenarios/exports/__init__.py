"""NFS-Ganesha and Samba on a mount, with the example settings in deploy/."""
