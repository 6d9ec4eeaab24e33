"""Parses the input of each step: Kubernetes objects in JSON, then the user's arguments, each ended by a null byte."""

from dataclasses import dataclass

from weave_py.kubernetes.clusters.names import OBJECT_NAME, quote_value
from weave_py.kubernetes.plugin.plugin_input import PluginInput, parse_plugin_input
from weave_py.shared.arguments.parser import Option, Other, Syntax, UsageError, scan_arguments
from weave_py.shared.kube_api.resource import Object

# The plugin has converted the timeout to seconds.
_JOIN_OPTIONS = ("--name", "--alias", "--accept", "--timeout")
_OPTIONS = {
    "invite": (*_JOIN_OPTIONS, "--expires", "--uses", "--address", "--port", "--load-balancer"),
    "join": _JOIN_OPTIONS,
    "status": ("--json",),
    "accept": ("--only", "--timeout"),
    **dict.fromkeys(("revoke", "remove", "adopt", "leave"), ("--timeout",)),
}
_FLAGS = ("--load-balancer", "--json", "--only")
_OPERANDS = {"join": "<token>", "remove": "<name>", "accept": "<cidr>"}
NOT_JOINED = "this cluster has joined no other: see 'invite' and 'join' in 'kubectl weave --help'"


@dataclass(frozen=True, slots=True, repr=False)
class StepRequest:
    """A command."""

    action: str
    operand: str  # the token of `join`, the ranges of `accept`, or the name of `remove`
    values: dict[str, list[str]]
    given: PluginInput

    def get_value(self, option: str) -> str | None:
        return self.values[option][-1] if option in self.values else None

    def get_number(self, option: str, noun: str) -> int:
        """A value from 1 to 65535; 0 without the option. Raises UsageError."""
        if (text := self.get_value(option)) is None:
            return 0
        if not (text.isascii() and text.isdecimal() and len(text) <= 5 and 0 < int(text) < 1 << 16):
            raise UsageError(f"{option}: expected {noun}, got {quote_value(text)}")
        return int(text)

    def find_object(self, kind: str, name: str = OBJECT_NAME) -> Object | None:
        return next((item for item in self.given.select_objects(kind) if item["metadata"]["name"] == name), None)


def parse_request(text: str) -> StepRequest:
    """Raises PluginError and UsageError."""
    objects, *arguments = text.removesuffix("\0").split("\0")
    if not arguments or (action := arguments[0]) not in _OPTIONS:
        raise UsageError(f"usage: kubectl weave cluster {' | '.join(_OPTIONS)}")
    operands: list[str] = []
    values: dict[str, list[str]] = {}
    options = [Option(name, "", "" if name in _FLAGS else "value") for name in _OPTIONS[action]]
    for option, value in scan_arguments(arguments[1:], options, Syntax.COMMAND):
        if isinstance(option, Option):
            values.setdefault(option.name, []).append(value)
        # The shell splits a wrapped token into words, of which any may begin with a hyphen.
        elif (action == "join" and operands and not value.startswith("--")) or (
            option is Other.OPERAND and action in _OPERANDS and not operands
        ):
            operands.append(value)
        else:
            raise UsageError(f"cluster {action} does not take {quote_value(value)}; see 'kubectl weave --help'")
    if action in _OPERANDS and not operands:
        raise UsageError(f"usage: kubectl weave cluster {action} {_OPERANDS[action]}; see 'kubectl weave --help'")
    return StepRequest(action, "".join(operands), values, parse_plugin_input(objects))
