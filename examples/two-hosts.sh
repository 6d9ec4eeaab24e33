#!/usr/bin/env bash
# Two hosts by hand: network namespaces, joined by a cable, each with a router and a container; the containers ping.
# Run it as root with `weave` on the PATH. It removes what it made.
set -euo pipefail

for name in example-{host,web}{1,2}; do
    [ ! -e "/run/netns/$name" ] || { echo "namespace $name exists: delete it, or wait for its owner" >&2; exit 1; }
done

directory=$(mktemp -d)
on() { ip netns exec "$1" env WEAVE_RUN_DIR="$directory/$1" WEAVE_LOG_DIR="$directory/$1" "${@:2}"; }
clean() {
    for number in 1 2; do
        on "example-host$number" weave stop || true
        ip netns del "example-host$number" || true
        ip netns del "example-web$number" || true
    done
    rm -r "$directory"
}
trap clean EXIT

for number in 1 2; do
    ip netns add "example-host$number"
    ip netns add "example-web$number"
    ip -n "example-host$number" link set lo up
done
ip -n example-host1 link add eth0 type veth peer name eth0 netns example-host2
for number in 1 2; do
    ip -n "example-host$number" addr add "192.168.1.1$number/24" dev eth0
    ip -n "example-host$number" link set eth0 up
done

# A name each: both have the machine id of this host, of which a name would be made.
export WEAVE_PASSWORD=example
on example-host1 weave launch --name ::1 --nickname host1 --db-prefix "$directory/1-"
on example-host2 weave launch --name ::2 --nickname host2 --db-prefix "$directory/2-" 192.168.1.11

first=$(on example-host1 weave attach example-web1)
on example-host2 weave attach example-web2
on example-host2 weave status connections
ip netns exec example-web2 ping -c 3 "$first"
