"""The entry point `weaver`: flags, then the router."""

import gc
import os
import sys


def main() -> None:
    """Run the router until it is told to stop."""
    # Imports create no garbage, and searching for it would take a tenth of the start.
    gc.disable()
    sys.exit(_main(sys.argv[1:]))


def _advise(error: Exception) -> None:
    from weave_py.cli.help import advice

    if text := advice(str(error)):
        print(text, file=sys.stderr)


def _main(arguments: list[str]) -> int:
    from weave_py import __version__
    from weave_py.config.hide_argv import hide_argument
    from weave_py.config.settings import EXIT_USAGE, FlagError, SettingsError, check, parse
    from weave_py.log import set_up

    try:
        values, given, peers = parse(arguments)
    except FlagError as error:
        print(f"{error}\nSee 'weave --help'.", file=sys.stderr)
        _advise(error)
        return EXIT_USAGE
    if values["help"]:
        from weave_py.cli.help import weaver_help

        print(weaver_help(), end="")
        return 0
    if values["version"]:
        print(f"weave {__version__}")
        return 0
    log = set_up("info")
    if values["password"] and not hide_argument(str(values["password"])):
        log.warning("the password shows in the list of processes: give it by WEAVE_PASSWORD or --password-file")
    try:
        settings = check(values, given, peers)
    except SettingsError as error:
        log.critical("%s", error)
        _advise(error)
        return 1
    log = set_up(settings.log_level)
    # Imported late, so that --help and errors in flags are shown at once.
    from linux.errors import HostError
    from mesh.base.names import format_peer_name
    from weave_py.daemon import process
    from weave_py.store import startup

    gc.freeze()
    gc.enable()
    if values["print-peer-name"]:
        try:
            print(format_peer_name(startup.known_name(settings)))
        except HostError as error:
            log.critical("%s", error)
            return 1
        return 0
    if os.environ.pop("WEAVE_REPLACE", ""):
        # Load everything first: from here on, containers of other hosts are out of reach until connections exist.
        from weave_py.daemon.takeover import old_router_ended, replace_router
        from weave_py.store.store import default_prefix

        preloaded = process.load(settings)
        prefix = settings.db_prefix or default_prefix()
        try:
            replace_router(prefix, log, end=True)
            with old_router_ended(f"{prefix}data.db", log):
                return process.run(settings, log, preloaded=preloaded)
        except HostError as error:
            log.critical("%s", error)
            return 1
    return process.run(settings, log)


if __name__ == "__main__":
    main()
