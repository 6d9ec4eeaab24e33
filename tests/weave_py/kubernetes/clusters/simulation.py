"""Gateways on the mesh's simulator: real routers and membership, with the plugin's commands as methods."""

from dataclasses import replace
from ipaddress import ip_network

from mesh.base.names import PeerName
from mesh.peering.address_book import DirectPeer
from tests.mesh.sim import Network, Node
from weave_py.kubernetes.clusters.aliases import AddressPlan
from weave_py.kubernetes.clusters.commands.changes import found_set, issue_token, join_set
from weave_py.kubernetes.clusters.diagnosis import Diagnosis
from weave_py.kubernetes.clusters.fields import Network as IpNetwork
from weave_py.kubernetes.clusters.gateway.members import CHECK_INTERVAL_S
from weave_py.kubernetes.clusters.gateway.tunnel import MESH_TIMING
from weave_py.kubernetes.clusters.keys import ClusterKey, derive_peer_name
from weave_py.kubernetes.clusters.members import Roster
from weave_py.kubernetes.clusters.members_channel import MembersChannel
from weave_py.kubernetes.clusters.secret import ClusterSettings, Invitation, StoredMembers
from weave_py.kubernetes.clusters.state import ClusterStatus
from weave_py.kubernetes.clusters.token import Token

DEFAULT_RANGE = "10.32.0.0/12"
EPOCH = 1_800_000_000


def parse_networks(text: str) -> tuple[IpNetwork, ...]:
    return tuple(map(ip_network, text.split()))


class Cluster:
    """One cluster with its Secret, and its active gateway while that runs."""

    def __init__(
        self, clusters: Clusters, settings: ClusterSettings, stored: StoredMembers | None = None, uid: str = "uid"
    ) -> None:
        self._network = clusters.network
        self.settings = settings
        self.stored, self.uid = stored, uid
        self.is_storing = True
        self.epoch = EPOCH
        self.key = ClusterKey(settings.private_key).public
        self.number: PeerName = derive_peer_name(self.key)
        self.address = f"192.0.2.{len(clusters.all) + 1}:6783"
        self.start()

    def start(self) -> None:
        network = self._network
        self.node: Node = network.add(self.number, passwords=(self.settings.mesh_id,), discovery=False)
        del network.by_address[self.node.address]
        self.node.address = self.address
        network.by_address[self.address] = self.node
        self.router = self.node.router
        self.roster = Roster(self.settings, self.stored, self.uid, lambda: self.epoch + network.clock.now())
        self.channel = MembersChannel(self.roster, self.router, lambda: None)
        self.diagnosis = Diagnosis(self.channel, lambda key: True)
        self._check(self.node)

    def stop(self) -> None:
        # A copy has the number of its original.
        self._network.nodes[self.number] = self.node
        self.node.die()

    def _check(self, node: Node) -> None:
        if not node.alive:
            return
        self.channel.check_connections()
        if self.is_storing:
            self.stored = self.roster.build_stored()
        maker, addresses = self.router.connection_maker, self.channel.list_addresses()
        if set(addresses) != set(maker.direct_peers):
            maker.add_direct_peers([DirectPeer(address, (address,), True) for address in addresses], replace=True)
        self.status, *self.others = self.diagnosis.list_clusters({}, {})
        self._network.clock.call_later(CHECK_INTERVAL_S, lambda: self._check(node))

    def change(self, **changes: object) -> None:
        self.settings = replace(self.settings, revision=self.settings.revision + 1, **changes)  # type: ignore[arg-type]
        if self.node.alive:
            self.channel.apply_settings(self.settings)

    def invite(self, expires_at: int = 0, uses: int = 0) -> Token:
        invitation = Invitation(self._network.rng.randbytes(32), self.roster.count_removed(), expires_at, uses)
        self.change(addresses=(self.address,), invitations=(*self.settings.invitations, invitation))
        return issue_token(self.settings, invitation)

    def join_again(self, token: Token) -> None:
        self.settings = join_set(replace(self.settings, revision=self.settings.revision + 1), token)
        self.change()

    def remove(self, *others: Cluster) -> None:
        """Without `others`, revoke."""
        self.change(removed=(*self.settings.removed, *(one.key for one in others), self._network.rng.randbytes(32)))

    @property
    def aliases(self) -> str:
        return " ".join(map(str, self.status.aliases))

    @property
    def links(self) -> dict[str, str]:
        return {other.name: other.state.value for other in self.others}

    def find_other(self, name: str) -> ClusterStatus:
        return next(other for other in self.others if other.name == name)


class Clusters:
    """All clusters of a test."""

    def __init__(self, seed: int = 1) -> None:
        self.network = Network(seed, timing=MESH_TIMING)
        self.all: list[Cluster] = []

    def add(
        self, name: str, token: Token | None = None, pods: str = DEFAULT_RANGE, networks: str = "", aliases: str = ""
    ) -> Cluster:
        """Found a mesh, or join the one of the token."""
        plan = AddressPlan(*map(parse_networks, (pods, networks, aliases)))
        settings = found_set(name, plan, self.network.rng.randbytes)
        return self.restore(settings if token is None else join_set(settings, token), None)

    def restore(self, settings: ClusterSettings, stored: StoredMembers | None, uid: str = "uid") -> Cluster:
        """Start a cluster with this Secret. Only a restore of etcd keeps the `uid`."""
        self.all.append(Cluster(self, settings, stored, uid))
        return self.all[-1]

    def start_star(self, *names: str) -> list[Cluster]:
        """The first cluster invites the others, one by one."""
        token = self.add(names[0]).invite()
        for name in names[1:]:
            self.add(name, token)
            self.run(2)
        return self.all[-len(names) :]

    def start_full_mesh(self, *names: str) -> list[Cluster]:
        clusters = self.start_star(*names)
        for cluster in clusters:
            cluster.invite()
        self.run(5)
        return clusters

    def start_chain(self) -> list[Cluster]:
        """`c` joins by the invitation of `b`, and cannot reach `a`."""
        a, b = self.start_star("a", "b")
        c = self.add("c", b.invite())
        self.cut(a, c)
        self.run(3)
        return [a, b, c]

    def cut(self, one: Cluster, other: Cluster) -> None:
        pairs = {(one.number, other.number), (other.number, one.number)}
        self.network.tcp_drops |= pairs
        self.network.udp_drops |= pairs
        self.network.review()

    def partition(self, *groups: list[Cluster]) -> None:
        """Without groups, heal. A gateway closes silent links within seconds, which the simulator does not model."""
        self.network.partition(*([cluster.number for cluster in group] for group in groups))
        for node in self.network.nodes.values():
            for name, connection in list(node.router.connections.items()):
                if self.network.groups.get(name) != self.network.groups.get(node.number):
                    connection.on_timeout()

    def run(self, seconds: float) -> None:
        self.network.clock.run(seconds)
