"""Corrects the gateway's objects as 0.2.0 created them."""

from weave_py.clusters.names import OBJECT_NAME
from weave_py.kube.client import KubeClient
from weave_py.kube.informer import Applied, Change
from weave_py.kube.resource import SECRETS
from weave_py.kubectl.objects import DAEMONSET


async def disown_secret(client: KubeClient, namespace: str, change: Change) -> None:
    """Remove the routers' ClusterRole from the Secret's owners, given a change of its metadata. Raises KubeError.

    With that owner, Kubernetes would delete a restored backup.
    """
    owners = change.object.get("ownerReferences", []) if isinstance(change, Applied) else []
    if (kept := [one for one in owners if (one["kind"], one["name"]) != ("ClusterRole", DAEMONSET)]) != owners:
        await client.merge(SECRETS, OBJECT_NAME, {"metadata": {"ownerReferences": kept}}, namespace=namespace)
