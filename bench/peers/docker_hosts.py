"""Hosts with br_netfilter, and with Docker's bridge and rules written by hand. The engine does not run."""

from bench.peers.testbed import Testbed, add_iptables_rules, run_ip, write_sysctl
from lab.router import RANGE
from tests.clusters import Cluster

_RULES = """\
*filter
:FORWARD DROP [0:0]
:DOCKER -
:DOCKER-ISOLATION-STAGE-1 -
:DOCKER-ISOLATION-STAGE-2 -
:DOCKER-USER -
-I FORWARD -i docker0 -o docker0 -j ACCEPT
-I FORWARD -i docker0 ! -o docker0 -j ACCEPT
-I FORWARD -o docker0 -j DOCKER
-I FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-I FORWARD -j DOCKER-ISOLATION-STAGE-1
-I FORWARD -j DOCKER-USER
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-USER -j RETURN
COMMIT
*nat
:DOCKER -
-A PREROUTING -m addrtype --dst-type LOCAL -j DOCKER
-A OUTPUT ! -d 127.0.0.0/8 -m addrtype --dst-type LOCAL -j DOCKER
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
COMMIT
"""


def add_docker(testbed: Testbed) -> None:
    for node in testbed.nodes:
        run_ip(node.namespace, "link add docker0 up type bridge", "addr add 172.17.0.1/16 dev docker0")
        write_sysctl(node.namespace, "bridge/bridge-nf-call-iptables", 1)
        add_iptables_rules(node.namespace, _RULES)


def start_weave_hosts(testbed: Testbed) -> None:
    """Start a router with its defaults on each host, and attach the containers. Raises LabError."""
    add_docker(testbed)
    hosts = Cluster(testbed.cable, testbed.directory, ipam=RANGE, dns=True, fastdp=True)
    for node in testbed.nodes:
        testbed.routers.append(router := hosts.start(node.number, [testbed.get_other_node(node).number]))
        testbed.cleanup.callback(router.stop, kill=True)
    for pod in testbed.pods:
        pod.address = hosts.routers[pod.node.number].weave("attach", pod.namespace).strip()
