"""Composes and checks the command line and the environment that `weave launch` gives the router.

A later source overrides an earlier one: the defaults, the stored range, the host's configuration, variables, the
command line.
"""

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

from weave_py.shared.arguments.fields import InvalidValueError, RefusedValueError
from weave_py.shared.config.flags import CUMULATIVE_FLAGS, FLAGS, ConfigError, FlagError, Flags
from weave_py.shared.config.host_config import FLAGS_VARIABLE, HostConfig, read_host_config, rename_old_flag
from weave_py.shared.config.settings import KEEP_PEERS_VARIABLE, Settings, SettingsError
from weave_py.shared.console.client import CliError
from weave_py.shared.store.stored_range import find_range_settings

_PROGRAM = "weave launch"
# The flags whose relative paths begin at the user's directory, each with the end of a name that shows that it exists.
_PATH_FLAGS = {Flags.password_file: "", Flags.resolv_conf: "", Flags.db_prefix: "data.sqlite"}
# The router itself reads the variables of the password and of Docker's bridge.
_TRANSLATED = [flag for flag in FLAGS if flag.variable and flag not in (Flags.password, Flags.docker_bridge)]
# The commands that read these do not read the host's configuration.
_COMMAND_VARIABLES = ("WEAVE_RUN_DIR", "HAIRPIN_MODE")


class RouterCommand:
    """The `flags` and the `environment` of a router, validated as it will do. Raises CliError.

    `has_default_range` means that neither the user nor the state names a range. `log_file` is the configured log, or
    empty.
    """

    def __init__(self, arguments: Sequence[str], environment: Mapping[str, str], socket_path: Path) -> None:
        with _report_config_error():
            config = read_host_config(environment)
        configured = _parse_flags(config.list_arguments({}), f"{_PROGRAM}: {config.path}")
        given = _parse_flags(list(map(rename_old_flag, arguments)), _PROGRAM)
        with _report_config_error():
            given.read_optional_variable(environment)
        _drop_overridden(configured, given, environment)
        for flag, suffix in _PATH_FLAGS.items():
            if path := given.texts.get(flag):
                given.texts[flag] = _resolve_path(path, suffix)
        given.texts.pop(Flags.host_config, None)
        chosen = Flags([*_format_flags(configured), *_format_flags(given)])
        if Flags.ipalloc_range not in chosen.texts:
            configured.texts.update(find_range_settings(chosen))
        self.has_default_range = Flags.ipalloc_range not in configured.texts | given.texts
        self.log_file = config.find_log_file(environment)
        self.environment = {**environment, **config.select_unset(environment)}
        self.environment[KEEP_PEERS_VARIABLE] = "" if given.operands else "1"
        if _overrides_password(given, environment):
            self.environment[Flags.password.variable] = environment[Flags.password.variable]
        words = [*_build_defaults(socket_path), *_format_flags(configured), *_translate_variables(environment)]
        words += [*_format_flags(given), *configured.operands, *given.operands]
        self.flags = _check_settings(words, self.environment)
        with _report_config_error():
            _print_remarks(config, config.check_password(self.flags, self.environment))


@contextlib.contextmanager
def _report_config_error() -> Iterator[None]:
    try:
        yield
    except (ConfigError, InvalidValueError) as error:
        raise CliError(f"{_PROGRAM}: {error}") from None


def _parse_flags(arguments: Sequence[str], source: str) -> Flags:
    try:
        flags = Flags(arguments)
    except FlagError as error:
        raise CliError(error.describe(_PROGRAM, plain=True).replace(_PROGRAM, source, 1)) from None
    for peer in flags.operands:
        if "/" in peer:
            raise CliError(f"{source}: {peer!r} is a network or a URL, not a peer: give HOST or HOST:PORT")
    return flags


def _print_remarks(config: HostConfig, of_file: list[str]) -> None:
    remarks = of_file + [
        f"{flag.variable} has no effect in {config.path}: add {flag.name} to {FLAGS_VARIABLE}"
        for flag in _TRANSLATED
        if flag.variable in config.variables
    ]
    remarks += [
        f"{name} has no effect in {config.path}: set it in the environment of 'weave'"
        for name in _COMMAND_VARIABLES
        if name in config.variables
    ]
    for remark in remarks:
        print(f"WARNING: {remark}.", file=sys.stderr)


def _drop_overridden(configured: Flags, given: Flags, environment: Mapping[str, str]) -> None:
    """Remove the configured settings that a later source replaces."""
    for flag in given.texts.keys() & CUMULATIVE_FLAGS:
        configured.texts.pop(flag, None)
    if given.operands or given.resume:
        configured.operands.clear()
        configured.texts.pop(Flags.resume, None)
    if _overrides_password(given, environment):
        configured.texts.pop(Flags.password, None)
        configured.texts.pop(Flags.password_file, None)


def _overrides_password(given: Flags, environment: Mapping[str, str]) -> bool:
    """Whether the variable replaces the configured password.

    An empty one may be an accident, so it turns encryption off only together with `--password-optional`.
    """
    password = environment.get(Flags.password.variable)
    return bool(password) or (password is not None and given.password_optional)


def _resolve_path(path: str, suffix: str) -> str:
    """Make a path absolute, unless it exists below `/`, where the router itself would look for it."""
    return path if os.path.exists(os.path.join("/", path + suffix)) else os.path.join(os.getcwd(), path)


def _build_defaults(socket_path: Path) -> list[str]:
    defaults = [Flags.socket_path.name, str(socket_path), Flags.detect_docker.name]
    for flag in (Flags.http_address, Flags.status_address, Flags.resolv_conf, Flags.ipalloc_range):
        defaults += [flag.name, flag.launch_default]
    return defaults


def _translate_variables(environment: Mapping[str, str]) -> list[str]:
    """Return the flags that variables stand for. An empty one counts as unset, but turns the status listener off."""
    words = []
    for flag in _TRANSLATED:
        value = environment.get(flag.variable)
        if value or (value is not None and flag is Flags.status_address):
            words += [flag.name, value] if flag.value else [flag.name]
            if flag is Flags.fastdp and value.lower() in ("0", "false", "no", "off"):
                print(f"WARNING: {flag.variable}={value} turns fastdp off like any value: unset it.", file=sys.stderr)
    return words


def _format_flags(flags: Flags) -> list[str]:
    return [f"{flag.name}={text}" for flag, text in flags.texts.items()]


def _check_settings(arguments: Sequence[str], environment: Mapping[str, str]) -> Flags:
    """Validate the flags as the router will, so that a mistake starts no process."""
    try:
        flags = Flags(arguments)
        # The password file may be a pipe or a device that only the router may read.
        password_file = Path("/", flags.password_file)
        is_readable_twice = not os.path.exists(password_file) or os.path.isfile(password_file)
        Settings(arguments, environment, password_file=str(password_file) if is_readable_twice else "")
        flags.read_optional_variable(environment)
    except FlagError as error:
        error.reason = _explain_variable(error.__cause__, environment) or error.reason
        raise CliError(error.describe(_PROGRAM, plain=True)) from None
    except SettingsError as error:
        reason = _explain_variable(error.__cause__, environment) or str(error)
        raise CliError(f"{_PROGRAM}: {reason}\n{error.advice}".removesuffix("\n")) from None
    return flags


def _explain_variable(cause: BaseException | None, environment: Mapping[str, str]) -> str:
    """Describe a refused value under the name of the variable that it came from; empty for any other cause."""
    if isinstance(cause, RefusedValueError) and environment.get(cause.flag.variable) == cause.text:
        return f"{cause.flag.variable}: {cause.reason}"
    return ""
