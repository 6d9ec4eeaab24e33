"""Rulesets with the structure that common programs give to theirs. None of them judges cached packets."""


def _declare(*chains: str) -> str:
    return "".join(f":{chain} - [0:0]\n" for chain in chains)


_DOCKER = f"""*filter
:FORWARD DROP [0:0]
{_declare("DOCKER", "DOCKER-USER", "DOCKER-ISOLATION-STAGE-1", "DOCKER-ISOLATION-STAGE-2")}
-A FORWARD -j DOCKER-USER
-A FORWARD -j DOCKER-ISOLATION-STAGE-1
-A FORWARD -o docker0 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -o docker0 -j DOCKER
-A FORWARD -i docker0 ! -o docker0 -j ACCEPT
-A FORWARD -i weave -o weave -j ACCEPT
-A DOCKER -d 172.17.0.2/32 ! -i docker0 -o docker0 -p tcp -m tcp --dport 80 -j ACCEPT
-A DOCKER-ISOLATION-STAGE-1 -i docker0 ! -o docker0 -j DOCKER-ISOLATION-STAGE-2
-A DOCKER-ISOLATION-STAGE-1 -j RETURN
-A DOCKER-ISOLATION-STAGE-2 -o docker0 -j DROP
-A DOCKER-USER -j RETURN
-A INPUT -p udp -m udp --dport 4789 -m u32 --u32 "0>>22&0x3C@12&0xFFFFFF00=1048832" -j DROP
COMMIT
*raw
-A PREROUTING -d 172.17.0.2/32 ! -i docker0 -j DROP
COMMIT
*nat
-A POSTROUTING -s 172.17.0.0/16 ! -o docker0 -j MASQUERADE
COMMIT
"""
_PODMAN = f"""*filter
{_declare("NETAVARK_FORWARD", "NETAVARK_INPUT")}
-A INPUT -m comment --comment "netavark rules" -j NETAVARK_INPUT
-A FORWARD -m comment --comment "netavark rules" -j NETAVARK_FORWARD
-A NETAVARK_INPUT -s 10.88.0.0/16 -p udp -m udp --dport 53 -j ACCEPT
-A NETAVARK_FORWARD -m conntrack --ctstate INVALID -j DROP
-A NETAVARK_FORWARD -d 10.88.0.0/16 -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A NETAVARK_FORWARD -s 10.88.0.0/16 -j ACCEPT
COMMIT
"""
_KUBE_PROXY = f"""*filter
{_declare("KUBE-FIREWALL", "KUBE-FORWARD", "KUBE-SERVICES", "KUBE-NODEPORTS", "KUBE-PROXY-CANARY")}
-A INPUT -m comment --comment "health check ports" -j KUBE-NODEPORTS
-A INPUT -j KUBE-FIREWALL
-A OUTPUT -m conntrack --ctstate NEW -j KUBE-SERVICES
-A FORWARD -m comment --comment "forwarding rules" -j KUBE-FORWARD
-A FORWARD -m conntrack --ctstate NEW -j KUBE-SERVICES
-A KUBE-FIREWALL ! -s 127.0.0.0/8 -d 127.0.0.0/8 -m conntrack ! --ctstate RELATED,ESTABLISHED,DNAT -j DROP
-A KUBE-FORWARD -m conntrack --ctstate INVALID -j DROP
-A KUBE-FORWARD -m mark --mark 0x4000/0x4000 -j ACCEPT
-A KUBE-FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A KUBE-NODEPORTS -p tcp -m tcp --dport 31000 -j ACCEPT
-A KUBE-SERVICES -d 10.96.0.10/32 -p udp -m comment --comment "a/b:dns has no endpoints" -m udp --dport 53 -j REJECT
COMMIT
*nat
{_declare("KUBE-SVC", "KUBE-SEP")}
-A PREROUTING -d 10.96.0.1/32 -j KUBE-SVC
-A KUBE-SVC -m statistic --mode random --probability 0.5 -j KUBE-SEP
-A KUBE-SEP -p udp -m recent --set --name affinity -j DNAT --to-destination 10.32.0.2:53
COMMIT
"""
_UFW = f"""*filter
:INPUT DROP [0:0]
:FORWARD DROP [0:0]
{_declare("ufw-before", "ufw-after", "ufw-not-local", "ufw-logging-deny", "ufw-user-input", "ufw-user-limit")}
-A INPUT -j ufw-before
-A INPUT -j ufw-not-local
-A INPUT -j ufw-user-input
-A INPUT -j ufw-after
-A FORWARD -j ufw-before
-A FORWARD -j ufw-after
-A FORWARD -i weave -o weave -j ACCEPT
-A ufw-before -i lo -j ACCEPT
-A ufw-before -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A ufw-before -m conntrack --ctstate INVALID -j ufw-logging-deny
-A ufw-before -m conntrack --ctstate INVALID -j DROP
-A ufw-before -p icmp -m icmp --icmp-type 8 -j ACCEPT
-A ufw-before -p udp -m udp --sport 67 --dport 68 -j ACCEPT
-A ufw-not-local -m addrtype --dst-type LOCAL -j RETURN
-A ufw-not-local -m limit --limit 3/min --limit-burst 10 -j ufw-logging-deny
-A ufw-not-local -j DROP
-A ufw-logging-deny -m conntrack --ctstate INVALID -m limit --limit 3/min -j RETURN
-A ufw-logging-deny -m limit --limit 3/min -j LOG --log-prefix "[UFW BLOCK] "
-A ufw-user-input -p tcp --dport 22 -m conntrack --ctstate NEW -m recent --set
-A ufw-user-input -p tcp --dport 22 -m conntrack --ctstate NEW -m recent --update --seconds 30 -j ufw-user-limit
-A ufw-user-input -p udp --dport 22 -m conntrack --ctstate NEW -m recent --update --seconds 30 -j ufw-user-limit
-A ufw-user-input -p udp -m multiport --dports 6783:6784 -j ACCEPT
-A ufw-user-limit -m limit --limit 3/min -j LOG --log-prefix "[UFW LIMIT BLOCK] "
-A ufw-user-limit -j REJECT
-A ufw-after -m limit --limit 3/min -j LOG --log-prefix "[UFW BLOCK] "
COMMIT
"""
UFW_IPV6 = """*filter
:FORWARD DROP [0:0]
-A FORWARD -m rt --rt-type 0 -j DROP
-A FORWARD -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT
-A FORWARD -s fe80::/10 -p ipv6-icmp -m icmp6 --icmpv6-type 134 -m hl --hl-eq 255 -j ACCEPT
-A FORWARD -s ff00::/8 -j DROP
-A FORWARD -m limit --limit 3/min -j LOG
COMMIT
"""
IPTABLES = {"docker": _DOCKER, "podman": _PODMAN, "kube-proxy": _KUBE_PROXY, "ufw": _UFW}

NFTABLES = {
    "podman": """table inet netavark {
        chain isolation { oifname "podman1" drop; }
        chain FORWARD {
            type filter hook forward priority 0
            ct state invalid drop
            jump isolation
            ip daddr 10.88.0.0/16 ct state established,related accept
            ip saddr 10.88.0.0/16 accept
        }
        chain INPUT {
            type filter hook input priority 0
            ip saddr 10.88.0.0/16 meta l4proto { tcp, udp } th dport 53 accept
        }
    }""",
    "kube-proxy": """table ip kube-proxy {
        chain reject-chain { reject; }
        chain endpoint { meta l4proto udp dnat to 10.32.0.2:53; }
        chain service { numgen random mod 2 vmap { 0 : goto endpoint, 1 : goto endpoint }; }
        set cluster-ips { type ipv4_addr; elements = { 10.96.0.1 }; }
        map no-endpoint-services {
            type ipv4_addr . inet_proto . inet_service : verdict
            elements = { 10.96.0.10 . udp . 53 comment "a/b" : goto reject-chain, 10.96.0.11 . tcp . 80 : drop }
        }
        chain endpoints-check { ip daddr . meta l4proto . th dport vmap @no-endpoint-services; }
        chain filter-forward {
            type filter hook forward priority -110
            ct state new jump endpoints-check
            ct state new ip daddr @cluster-ips reject
            ct state invalid counter drop
        }
        chain filter-output { type filter hook output priority -110; ct state new jump endpoints-check; }
        chain nat-prerouting { type nat hook prerouting priority -100; ip daddr 10.96.0.1 goto service; }
    }""",
    # It logs what it denies.
    "firewalld": """table inet firewalld {
        chain allow {
            tcp dport 22 ct state { new, untracked } limit rate 3/minute accept
            ip6 daddr fe80::/64 udp dport 546 accept
            udp dport 6783-6784 accept
        }
        chain public_in { jump allow; meta l4proto { icmp, ipv6-icmp } accept; log prefix "REJECT: "; reject; }
        chain public_forward { oifname "eth0" accept; log prefix "REJECT: "; reject; }
        chain trusted { accept; }
        chain forward_zones { iifname vmap { "weave" : goto trusted, "eth0" : goto public_forward }; }
        chain filter_PREROUTING {
            type filter hook prerouting priority 10
            icmpv6 type { nd-router-advert, nd-neighbor-solicit } accept
            meta nfproto ipv6 fib saddr . mark . iif oif missing log prefix "rpfilter: " drop
        }
        chain filter_INPUT {
            type filter hook input priority 10
            ct state { established, related } accept
            ct status dnat accept
            ct state invalid log prefix "INVALID: "
            ct state invalid drop
            iifname "lo" accept
            goto public_in
        }
        chain filter_FORWARD {
            type filter hook forward priority 10
            ct state { established, related } accept
            ip6 daddr { ::/96, ::ffff:0.0.0.0/96, 2002::/24 } reject with icmpv6 addr-unreachable
            tcp flags syn tcp option maxseg size set rt mtu
            jump forward_zones
            log prefix "FINAL_REJECT: "
            reject with icmpx admin-prohibited
        }
    }""",
}
