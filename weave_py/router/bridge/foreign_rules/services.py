"""Names the rules that kube-proxy keeps for each Service. There can be a hundred thousand, which change constantly.

They decide only on the first packet of a connection to a Service, so the router neither reads nor watches them.
"""

# kube-proxy's table in nftables mode.
PROXY_TABLE = "kube-proxy"
# kube-proxy's table and prefix in iptables mode. In the filter table, other programs use the prefix too.
NAT_TABLE, NAT_PREFIX = "nat", "KUBE"
# These are for the socket filters of `linux.nft.events`.
SERVICE_TABLES = {NAT_TABLE: NAT_PREFIX, PROXY_TABLE: ""}
FILTER_CHAINS = ("KUBE-SERVICES", "KUBE-EXTERNAL-SERVICES", "KUBE-PROXY-FIREWALL", "KUBE-NODEPORTS")
# These short chains do concern other traffic. kube-proxy writes them anew whenever a Service changes.
REWRITTEN_CHAINS = ("KUBE-FORWARD", "KUBE-FIREWALL")


def is_service_chain(table: str, chain: str) -> bool:
    if table == NAT_TABLE:
        return chain.startswith(NAT_PREFIX)
    return table == PROXY_TABLE or (table == "filter" and chain in FILTER_CHAINS)
