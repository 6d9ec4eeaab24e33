"""Removes the caller's environment variables that would configure the programs in the lab."""

import os
import re

# Read by the router, by the clients of container runtimes and Kubernetes, or by code that formats output.
_REMOVED = re.compile(
    r"(WEAVE|DOCKER|COMPOSE|CONTAINERD|CONTAINERS|CNI|KUBE|KUBERNETES|IPALLOC|LISTEN|WATCHDOG|LC)_.*"
    r"|CONTAINER_HOST|KUBECONFIG|HOST_ROOT|NODE_ROOT|HAIRPIN_MODE|CONN_LIMIT|DB_PREFIX|EXPECT_NPC|EXTRA_ARGS"
    r"|INIT_CONTAINER|IPTABLES_BACKEND|NO_MASQ_LOCAL|NOTIFY_SOCKET|LOCALDOMAIN|RES_OPTIONS"
    r"|LANGUAGE|NO_COLOR|FORCE_COLOR|COLUMNS|LINES"
)
# These variables select what is tested, so they are preserved.
_PRESERVED = re.compile(r"WEAVE_((TEST|NET|INTEROP)_.*|(MATRIX|GUEST).*|SANITIZE|SLEEVE)")
# The lab's addresses are unreachable for a proxy. apt does not interpret "*", so it still downloads through one.
_FIXED = {"LANG": "C.UTF-8", "no_proxy": "*", "NO_PROXY": "*"}
# The machine's own /etc/default/weave is not meant for the lab's routers.
_FIXED |= {"WEAVE_CONFIG": os.devnull}
_OFFLOAD_SETTINGS = {
    "": {},
    "on": {"WEAVE_FLOW_CACHE": "on"},
    "off": {"WEAVE_FLOW_CACHE": "off", "WEAVE_DIRECT_ROUTING": "off"},
}


def read_offload_settings() -> dict[str, str]:
    """Return the router's variables that WEAVE_TEST_OFFLOAD asks for. Raises ValueError."""
    mode = os.environ.get("WEAVE_TEST_OFFLOAD", "")
    if mode not in _OFFLOAD_SETTINGS:
        raise ValueError(f"WEAVE_TEST_OFFLOAD={mode} is unknown: use on or off, or unset it")
    return _OFFLOAD_SETTINGS[mode]


def uses_offload() -> bool:
    """Return whether routers keep the flow cache and direct routing, which `WEAVE_TEST_OFFLOAD=off` turns off."""
    return "off" not in read_offload_settings().values()


def reset_environment() -> None:
    """Reset the environment of this process, which all programs that it starts inherit."""
    for name in list(os.environ):
        if _REMOVED.fullmatch(name) and not _PRESERVED.fullmatch(name):
            del os.environ[name]
    os.environ.update(_FIXED)
