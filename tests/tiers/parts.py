"""The parts of the release tier, each planned for less than 30 minutes on two cores.

A test file belongs to the first part whose patterns match it, and the last part takes the rest.
Further parts repeat some files with other versions of Linux, Kubernetes or other programs. For those in a
guest, the time assumes WEAVE_GUEST_ACCEL=kvm.
"""

from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from pathlib import Path, PurePath

ROOT = Path(__file__).parents[2]
LIMIT_S = 30 * 60


@dataclass(frozen=True, slots=True)
class Part:
    """`sources` are the folders whose changes call for this part, beside those whose own tests it has.

    `arguments` go to pytest, or to `script` if there is one. `needs` is a variable without which the part cannot run.
    """

    name: str
    arguments: tuple[str, ...]
    sources: str = ""
    script: str = ""
    variables: Mapping[str, str] = field(default_factory=dict)
    needs: str = ""

    def covers(self, path: PurePath) -> bool:
        """Whether a change of this folder or file of the source calls for the part."""
        if any(path.is_relative_to(source) or PurePath(source).is_relative_to(path) for source in self.sources.split()):
            return True
        if self.script or self.variables:
            return False
        package = PurePath("tests", *path.parts[: _count_package_parts(path)])
        return any(PurePath(argument).is_relative_to(package) for argument in self.arguments)


def _count_package_parts(path: PurePath) -> int:
    """Return how many leading parts of a source path name the package that has a folder of tests."""
    if path.parts[:1] != ("weave_py",):
        return 1
    return 3 if path.parts[1:2] in (("hosts",), ("kubernetes",), ("router",), ("shared",)) else 2


def _in(folder: str, subjects: str = "*") -> list[str]:
    return [str(PurePath("tests", folder, f"test_{subject}.py")) for subject in subjects.split()]


def _below(packages: str) -> list[str]:
    return [f"tests/weave_py/{package}/*" for package in packages.split()]


_DATA_PATHS = "fastdp sleeve linux mesh/overlay weave_py/router/links"
_STATE = "weave_py/shared/ipam weave_py/router/addresses weave_py/router/containers weave_py/shared/store"
_KUBERNETES = (
    "deploy Dockerfile weave_py/kubernetes/node weave_py/kubernetes/plugin weave_py/shared/kube_api weave_py/router/cni"
)
# The name of each part, the patterns of its files, and its sources.
_PATTERNS = (
    ("chaos", _in("e2e", "chaos"), f"mesh lab/chaos {_DATA_PATHS} {_STATE}"),
    (
        "flow-cache",
        _in("e2e", "flow_cache* direct_routing differential"),
        "fastdp weave_py/router/flow_cache lab/differential",
    ),
    ("data-paths", _in("e2e", "fastdp* esp* sleeve* *mtu* multicast *neighbours dscp counters"), _DATA_PATHS),
    ("restarts", _in("e2e", "restart_*"), "mesh sleeve dns weave_py/router/links"),
    ("transfers", _in("e2e", "transfers"), "sleeve"),
    ("guards", _in("e2e", "local_senders raw_sockets forged_frames host_firewall"), "fastdp weave_py/router/bridge"),
    ("host-keys", _in("e2e", "host_keys revocation members guests"), "mesh weave_py/hosts/membership"),
    ("outages", _in("e2e", "absent_router return healing failover"), "mesh fastdp"),
    ("sites", _in("e2e", "sites") + _in("", "docs_sites"), "mesh"),
    (
        "upgrade",
        _in("e2e", "upgrade replace handover default_password host_import"),
        f"weave_py/router/daemon {_DATA_PATHS} {_STATE}",
    ),
    (
        "reboots",
        _in("e2e", "reboots stored_descriptors"),
        "weave_py/cli weave_py/shared/config weave_py/hosts/docker weave_py/router/names examples/compose",
    ),
    ("routes", _in("e2e", "route_* exit_*") + _in("", "docs_routing"), "weave_py/hosts/routes weave_py/router/bridge"),
    ("access", _in("e2e", "access*") + _below("hosts/access"), "weave_py/policy"),
    ("joining", _in("e2e", "join invitations first_mesh"), "weave_py/hosts/membership weave_py/hosts/invitations"),
    ("recovery", _in("e2e", "recovery lasting_mesh"), "weave_py/hosts/membership weave_py/shared/ipam mesh/peering"),
    (
        "state",
        _in("e2e", "state* restore name_* dns_address replicas workflows"),
        f"dns weave_py/router/names weave_py/router/replicas {_STATE}",
    ),
    ("nodes", _in("e2e", "kube_*") + _below("shared/kube_api kubernetes/plugin kubernetes/node router/cni"), ""),
    ("gateways", _in("e2e", "joined_nodes cluster_services") + _below("kubernetes/clusters"), ""),
    (
        "hosts",
        _in("e2e"),
        "mesh weave_py/router/bridge weave_py/router/daemon weave_py/hosts/bgp weave_py/shared/http"
        " weave_py/router/agreement weave_py/router/monitor",
    ),
    ("containers", _in("cri") + _below("hosts/docker"), "weave_py/router/containers weave_py/router/cni"),
    (
        "commands",
        _below("cli shared/config programs"),
        "weave_py/router/containers weave_py/shared/arguments weave_py/shared/console",
    ),
    ("policy-features", _below("policy/flows policy/names policy/standalone"), ""),
    ("policy", _below("policy"), ""),
    ("http-policy", _below("kubernetes/http_policy"), ""),
    ("mesh-faults", _in("mesh", "faults"), ""),
    ("mesh-sizes", _in("mesh", "sizes scale"), ""),
    ("mesh-protocol", ["tests/mesh/*"], ""),
    ("ipam", _below("shared/ipam"), ""),
    ("fuzzing", ["tests/fuzz/*"], "mesh sleeve dns"),
    ("manual", _in("", "docs*"), "docs README.md examples mkdocs.yml"),
    ("packaging", _in(""), "deploy Dockerfile script lab bench pyproject.toml .github"),
    ("cluster-faults", _in("kubernetes", "faults"), _KUBERNETES),
    ("cluster-upgrade", _in("kubernetes", "*upgrade"), f"{_KUBERNETES} weave_py/policy weave_py/kubernetes/clusters"),
    ("cluster-install", _in("kubernetes", "helm pages encryption uninstall"), _KUBERNETES),
    (
        "cluster-policy",
        _in("kubernetes", "tutorial node_clients pod_lifetime allowed_traffic"),
        "weave_py/policy",
    ),
    ("cluster-nodes", _in("kubernetes", "node_policy"), "weave_py/policy"),
    ("cluster-routes", _in("kubernetes", "routes"), "weave_py/hosts/routes"),
    ("cluster-standalone", _in("kubernetes", "standalone"), "weave_py/policy"),
    ("cluster-http", _in("kubernetes", "http_policy*"), "weave_py/kubernetes/http_policy"),
    ("cluster-joined", _in("kubernetes", "clusters"), "weave_py/kubernetes/clusters weave_py/kubernetes/plugin"),
    ("cluster-plugin", _in("kubernetes", "plugin_releases"), "weave_py/kubernetes/plugin weave_py/kubernetes/node"),
    ("cluster", _in("kubernetes"), f"{_KUBERNETES} lab/kubernetes"),
    ("interop-workflows", _in("interop", "workflows endurance"), "mesh"),
    ("interop", _in("interop"), "mesh sleeve fastdp dns weave_py/shared/ipam"),
    ("other", ["*"], ""),
)
_KERNELS = {"5.10": "bullseye", "6.1": "bookworm", "6.12": "trixie"}
# The tests that depend on the kernel's version, or on a feature that a machine may lack, and their sources.
_IN_GUESTS = {
    "programs": (
        "tests/linux/bpf tests/fastdp tests/weave_py/router/links/datapaths/test_setup.py",
        "fastdp linux/bpf",
    ),
    "esp": (
        "tests/e2e/test_esp.py tests/e2e/test_esp_in_udp.py tests/linux/netlink/test_xfrm.py",
        "fastdp weave_py/router/links",
    ),
    "restarts": ("tests/e2e/test_restart_requests.py -k esp", ""),
    "revocation": ("tests/e2e/test_revocation.py tests/e2e/test_esp_lifetime.py", "fastdp weave_py/hosts/membership"),
    "senders": ("tests/e2e/test_local_senders.py tests/e2e/test_forged_frames.py", ""),
    "balancers": ("tests/e2e/test_ipvs_clients.py", "weave_py/router/bridge"),
    "raw-sockets": ("tests/e2e/test_raw_sockets.py", ""),
    "access": ("tests/weave_py/hosts/access/test_npc.py", "weave_py/hosts/access"),
    "policy": ("tests/weave_py/policy/test_ipvs.py tests/weave_py/policy/standalone/test_backends.py", ""),
    "other": (
        "tests/weave_py/kubernetes/http_policy/test_paths.py tests/weave_py/router/flow_cache/test_scan.py"
        " tests/e2e/test_failover.py::test_encrypted_link_that_drops_everything_is_left_for_a_relay"
        " tests/e2e/test_sparse_neighbours.py::test_requests_are_directed_on_encrypted_links"
        " tests/e2e/test_sparse.py::test_unlisted_link_carries_encrypted_frames"
        " tests/e2e/test_fastdp_paths.py::test_loss_and_reordering_do_not_flap_the_link",
        "",
    ),
}
# The beginnings of the names of script/test-matrix's rows.
_MATRIX = {
    "runtimes": "containerd podman",
    "docker": "docker",
    "systems": "systemd package firewalld first-minutes ufw iptables",
    "python": "python",
}


def list_parts() -> list[Part]:
    """Return all parts, in the order in which they run."""
    parts = {part.name: part for part in _divide_files()}
    return [*parts.values(), *_list_repetitions(parts)]


def _divide_files() -> Iterator[Part]:
    # The files of tests/matrix need what script/test-matrix prepares.
    paths = (path for path in ROOT.glob("tests/**/test_*.py") if path.parent.name != "matrix")
    remaining = {str(path.relative_to(ROOT)) for path in paths}
    for name, patterns, sources in _PATTERNS:
        files = {file for file in remaining if any(fnmatchcase(file, pattern) for pattern in patterns)}
        remaining -= files
        yield Part(name, tuple(sorted(files)), sources, needs="WEAVE_NET_ROUTER" if name.startswith("interop") else "")


def _list_repetitions(parts: Mapping[str, Part]) -> Iterator[Part]:
    variables = {"WEAVE_TEST_KUBERNETES": "1.30"}
    yield replace(parts["cluster-install"], name="cluster-install-helm-3", sources="deploy", variables=variables)
    for subject, rows in _MATRIX.items():
        yield Part(f"matrix-{subject}", tuple(rows.split()), script="script/test-matrix")
    arguments = ("--release", "tests/interop/test_open_vswitch.py")
    yield Part("interop-fastdp", arguments, "fastdp", "script/test-guest", needs="WEAVE_NET_ROUTER")
    for version, release in _KERNELS.items():
        for subject, (paths, sources) in _IN_GUESTS.items():
            name, arguments = f"linux-{version}-{subject}", ("--release", *paths.split())
            yield Part(name, arguments, sources, "script/test-guest", {"WEAVE_GUEST_KERNEL": release})


def choose_parts(words: list[str]) -> list[Part]:
    """Return the parts that the words name or whose sources they are; all for no word. Raises ValueError."""
    parts, chosen = list_parts(), set()
    for word in words:
        path = (ROOT / word).resolve()
        is_source = path.exists() and path.is_relative_to(ROOT)
        names = {
            part.name for part in parts if part.name == word or (is_source and part.covers(path.relative_to(ROOT)))
        }
        if not names:
            raise ValueError(
                f"{word} is neither a part nor a folder that one tests: script/test --parts lists the parts"
            )
        chosen |= names
    return [part for part in parts if part.name in chosen or not words]
