"""S3, WebDAV and the console."""
