"""The entry point `weave-npc`: enforces Kubernetes' network policies for the pods of this node."""

import os
import sys
from pathlib import Path

from weave_py import __version__
from weave_py.policy import settings as npc_settings
from weave_py.policy.process import run_process
from weave_py.policy.settings import NpcSettings
from weave_py.shared.arguments.parser import UsageError
from weave_py.shared.kube_api.config import ApiConfig, in_cluster_config
from weave_py.shared.kube_api.errors import ApiConfigError
from weave_py.shared.log import configure_logging

EXIT_USAGE = 2


def main() -> None:
    """Run until stopped."""
    sys.exit(_run_program(sys.argv[1:]))


def _run_program(arguments: list[str]) -> int:
    if arguments in (["--version"], ["-version"]):
        print(f"weave-npc {__version__}")
        return 0
    try:
        settings = npc_settings.parse_settings(arguments, os.environ)
        config = _api_config(settings)
    except UsageError as error:
        print(f"{error}\nSee 'weave-npc --help'.", file=sys.stderr)
        return EXIT_USAGE
    except ApiConfigError as error:
        print(error, file=sys.stderr)
        return EXIT_USAGE
    log = configure_logging(settings.log_level)
    log.info("Starting Weave NPC %s; node name %r", __version__, settings.node_name)
    for flag in settings.ignored:
        log.warning("%s has no effect in this version", flag)
    return run_process(settings, config, log)


def _api_config(settings: NpcSettings) -> ApiConfig:
    if not settings.api_server_url:
        return in_cluster_config()
    token, ca_file = (Path(path) if path else None for path in (settings.token_file, settings.ca_file))
    return ApiConfig(settings.api_server_url, token_file=token, ca_file=ca_file)


if __name__ == "__main__":
    main()
