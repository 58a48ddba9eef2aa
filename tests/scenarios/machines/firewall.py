"""Packet filters in the network namespace of a sandbox."""

from harness.basics import run


def drop_packets(rule):
    run("nft", "add table ip cut; add chain ip cut input { type filter hook input priority 0; }")
    run("nft", f"add rule ip cut input {rule} drop")


def pass_all_packets():
    run("nft", "delete table ip cut")
