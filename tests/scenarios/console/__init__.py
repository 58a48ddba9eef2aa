"""The console: its calls, and its pages in headless Chromium."""
