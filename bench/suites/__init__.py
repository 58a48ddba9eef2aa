"""Workloads that run on any system, and give rows of figures."""
