"""Constructs the gateway's components, and lists them in start order."""

from weave_py.clusters.gateway.context import GatewayContext, ReplicaContext
from weave_py.clusters.gateway.lease import LeaderLease
from weave_py.clusters.gateway.members import Members, read_identity
from weave_py.clusters.gateway.network import PodNetwork
from weave_py.clusters.gateway.publication import Publication
from weave_py.clusters.gateway.services import ClusterSetDns, Services
from weave_py.clusters.gateway.status import StatusListener
from weave_py.clusters.gateway.tunnel import GatewayTunnel
from weave_py.kube.resource import Object
from weave_py.runtime.daemon import Daemon
from weave_py.runtime.supervisor import Supervisor


class GatewayReplica:
    """One gateway pod. `daemon` has the components that both replicas run."""

    def __init__(self, context: ReplicaContext, supervisor: Supervisor) -> None:
        self._context = context
        self._supervisor = supervisor
        self._network = PodNetwork(context.pod)
        self.lease = LeaderLease(context)
        self.daemon = Daemon(None, supervisor)
        self._daemons = [self.daemon]
        self.daemon.add(
            self._network,
            self.lease,
            ClusterSetDns(context),
            supervisor,
            StatusListener(self._daemons, context.log),
        )

    def assemble_active(self, secret: Object) -> Daemon:
        """Return the further components of the active gateway, not yet started. Raises StartError and HostError."""
        tunnel = GatewayTunnel(read_identity(secret), self._context.pod, self._context.log)
        context = GatewayContext(*self._context, secret, tunnel.service, self._network.set_aliases)
        members = Members(context)
        daemon = Daemon(tunnel.service.router.open_channel, self._supervisor)
        # They stop in reverse order, so the last gossip still finds the mesh.
        daemon.add(
            tunnel,
            Publication(self._context),
            members,
            Services(context, members),
        )
        self._daemons.append(daemon)
        return daemon
