# shellcheck shell=bash
# Network delay, for lib.sh. All IPv4 packets of a system's namespace pass through delay-line.c, so every pair of processes has the
# same round-trip time: RTT_US microseconds, plus the time that the processes take to wake up.

start_delay_line() {
    local setting
    quietly cc -O2 -o "$DIR/delay-line" "$PEERS/delay-line.c"
    mkfifo "$DIR/rtt"
    in_namespace setsid --fork "$DIR/delay-line" delay "$DIR/rtt" >&2 </dev/null
    wait_for 10 "the delay line" has_delay_device
    # Packets return with local addresses. Reno does not pace them, which would add delays that depend on earlier traffic.
    for setting in conf/delay/accept_local=1 conf/delay/route_localnet=1 conf/{all,delay}/rp_filter=0 tcp_congestion_control=reno; do
        in_namespace tee "/proc/sys/net/ipv4/${setting%=*}" <<<"${setting#*=}" >/dev/null
    done
    quietly in_namespace ip link set delay mtu 65535 txqueuelen 10000 up
    # The kernel validates source addresses only on a device that has an address; on others it drops these packets.
    quietly in_namespace ip address add 10.77.0.2/32 dev delay
    quietly in_namespace tc qdisc add dev lo clsact
    quietly in_namespace tc filter add dev lo egress protocol ip u32 match u32 0 0 action mirred egress redirect dev delay
    set_rtt
}

has_delay_device() { in_namespace ip link show delay >/dev/null 2>&1; }

# Opening the FIFO for reading too does not block if the delay line has exited.
set_rtt() {
    [[ -p $DIR/rtt && ${RTT_US:-} =~ ^[0-9]{1,6}$ ]] || misuse "RTT_US takes microseconds below 1000000, and must also be set for 'up'"
    echo "$RTT_US" 1<>"$DIR/rtt"
}

# The daemons need the network while they shut down, and the delay line may exit first.
bypass_delay_line() { [[ ! -p $DIR/rtt ]] || ! holds || in_namespace tc qdisc del dev lo clsact 2>/dev/null || true; }
