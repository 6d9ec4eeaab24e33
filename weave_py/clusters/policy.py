"""What weave-npc needs to know of joined clusters: their aliases, by which it names them in explanations."""

import logging
from collections.abc import Mapping

from weave_py.clusters.names import NAMESPACE, OBJECT_NAME
from weave_py.clusters.watch import GatewayWatch
from weave_py.kube.client import KubeClient
from weave_py.kube.resource import CONFIG_MAPS
from weave_py.npc.model.cluster import Alias, Model


def allows_request(method: str, path: str, query: Mapping[str, str]) -> bool:
    return (method, path, query.get("fieldSelector")) == (
        "GET",
        CONFIG_MAPS.path(NAMESPACE),
        f"metadata.name={OBJECT_NAME}",
    )


async def update_model(model: Model, client: KubeClient, log: logging.Logger) -> None:
    """Run until cancelled."""

    def update_aliases() -> None:
        others = gateway.status.others if gateway.status else ()
        model.aliases = tuple(Alias(one.name, alias) for one in others for alias in one.aliases)

    gateway = GatewayWatch(update_aliases, log)
    await gateway.run(client)
