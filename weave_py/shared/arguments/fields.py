"""Typed flags: one field of a class declares a flag's name, parser, help and default.

    class Flags(FlagSet):
        port = Flag("--port", int, "port to listen on", "port", default=6783)

`Flags.port` is the declaration, from which parsing and help follow, and `flags.port` is an `int`, also for mypy. A
value is parsed when it is first read, so the flags of a feature that is off need not be valid.
"""

from collections.abc import Callable, Sequence
from typing import Any, Self, overload

from weave_py.shared.arguments.parser import Option, UsageError


class InvalidValueError(UsageError):
    """A flag's value is invalid. The text is the whole message."""


class RefusedValueError(InvalidValueError):
    """A value is not of the kind that its flag expects."""

    def __init__(self, flag: Flag[Any], expected: str, text: str) -> None:
        self.flag, self.text = flag, text
        self.reason = f"expected {expected}, got {text!r}"
        super().__init__(f"{flag.name}: {self.reason}")


class ExpectedError(Exception):
    """A flag's parser refuses a value. The text states what it expected; the flag adds its name and the value."""


class Flag[T](Option):
    """A field of a `FlagSet`. `default` is parsed like a given value; `default_text` replaces it in the help.

    `launch_default` is the default of `weave launch` where it differs. `variable` is an environment variable with the
    same meaning for `weave launch`; the flag takes precedence.
    """

    def __init__(
        self,
        name: str,
        parse: Callable[[str], T],
        help: str = "",
        value: str = "",
        *,
        default: str | int = "",
        default_text: str = "",
        launch_default: str = "",
        example: str = "",
        variable: str = "",
        aliases: Sequence[str] = (),
    ) -> None:
        super().__init__(name, help, value, default_text or str(default), aliases)
        self._parse = parse
        self.default = default if value else default or "false"
        self.launch_default, self.example, self.variable = launch_default, example, variable

    def __set_name__(self, owner: type, attribute: str) -> None:
        self.attribute = attribute

    @overload
    def __get__(self, flags: None, owner: type) -> Self: ...
    @overload
    def __get__(self, flags: FlagSet, owner: type) -> T: ...
    def __get__(self, flags: FlagSet | None, owner: type) -> Self | T:
        if flags is None:
            return self
        value = self.parse_value(flags.texts.get(self, str(self.default)))
        # The instance's attribute hides this descriptor from now on.
        setattr(flags, self.attribute, value)
        return value

    def parse_value(self, text: str) -> T:
        """Raises InvalidValueError, or an error of the parser."""
        try:
            return self._parse(text)
        except ExpectedError as error:
            raise RefusedValueError(self, str(error), text) from None


class FlagSet:
    """The base of classes whose fields are flags."""

    texts: dict[Flag[Any], str]  # the last value of each flag that was given

    @classmethod
    def list_flags(cls) -> tuple[Flag[Any], ...]:
        """The flags that this class itself declares, in their order."""
        return tuple(field for field in vars(cls).values() if isinstance(field, Flag))


def one_of(*choices: str) -> Callable[[str], str]:
    """A parser that accepts only these values."""

    def parse_choice(text: str) -> str:
        if text not in choices:
            raise ExpectedError(f"one of {', '.join(filter(None, choices))}")
        return text

    return parse_choice
