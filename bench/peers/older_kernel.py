"""Runs `weave-kube` as on a kernel without BPF_F_ADJ_ROOM_DECAP_L4_UDP, such as those of Debian 12 and 13."""

from unittest.mock import patch

from fastdp.offload import Offload
from fastdp.offload_maps import KernelFeature
from weave_py.programs.kube import main

if __name__ == "__main__":
    find_features = Offload._find_features
    with patch.object(Offload, "_find_features", lambda self: find_features(self) & ~KernelFeature.DECAPSULATE_GSO):
        main()
