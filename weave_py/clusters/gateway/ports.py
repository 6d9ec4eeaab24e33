"""The ports of a gateway pod. Nodes close the ports of their own mesh, 6783 and 6784, to pods."""

# TCP and UDP: the only port that other clusters reach.
MESH_PORT = 7783
# UDP: the new holder of the Lease tells the previous one to resign.
RESIGN_PORT = 7784
# TCP: probes and metrics.
STATUS_PORT = 6782
# TCP and UDP: the zone clusterset.local.
DNS_PORT = 5353
