"""A node's metrics of joined clusters."""

from collections.abc import Iterator

from weave_py.shared.runtime.component import Report
from weave_py.shared.runtime.metrics import LIST_FAMILIES, MetricFamily, gauge


@LIST_FAMILIES.register
def list_families(report: Report) -> Iterator[MetricFamily]:
    """Yield the members' metrics. Only members have aliases, and a refused cluster may have a member's name."""
    if not (cluster_set := report.get("ClusterSet")):
        return
    is_active = not cluster_set["Stale"]
    yield gauge("weave_cluster_gateway_up", "1 while a gateway to other clusters is active.", int(is_active))
    others = {cluster["Name"]: cluster for cluster in cluster_set["Others"] if cluster["Aliases"]}
    links = {name: int(is_active and cluster["State"] == "connected") for name, cluster in others.items()}
    yield gauge("weave_cluster_link_up", "1 while another cluster is connected.", links, "cluster")
    members = others | ({local["Name"]: local} if (local := cluster_set["Local"]) else {})
    aliases = {(name, alias): 1 for name, cluster in members.items() for alias in cluster["Aliases"]}
    yield gauge("weave_cluster_alias", "1 for each alias of a cluster.", aliases, "cluster", "alias")
    services = {name: cluster["Services"] for name, cluster in members.items()}
    yield gauge("weave_cluster_exported_services", "Services that a cluster exports.", services, "cluster")
    endpoints = {name: cluster["Endpoints"] for name, cluster in members.items()}
    yield gauge("weave_cluster_exported_endpoints", "Ready endpoints of those Services.", endpoints, "cluster")
