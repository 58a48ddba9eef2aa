"""The benchmarks behind `scripts/bench`.

`--profile` says how dfs is set up:

installed     as the install page does it, on several machines; an ordinary user works on hard mounts
production    three masters, authentication and TLS on one machine; root works on soft mounts
1ms           the same, with a round trip of 1 ms between all processes; the delay also costs processor time
same-machine  one master, no authentication or TLS, and short-circuit reads

All machines share the cores, and all replicas one disk. Other load on the host shifts all results together, so only figures of one
run can be compared.
"""
