"""Fills templates of `weave report -f` from a report.

This runs on the router's event loop, so every step and every generated text counts against a limit. The limit grows
with the report, so that a template can always go through all of it. Source: Go's text/template documentation.
"""

import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from weave_py.status.report import MAPS, OPTIONAL, to_json
from weave_py.status.template import COMPARISONS, Branch, Call, Literal, Node, Operand, Output, Path, Pipe, read

# A step takes about a microsecond, and so does generating this many characters.
_CHARACTERS_A_STEP = 100
# So does searching this many variables.
_VARIABLES_A_STEP = 20
# Steps for any report, and for each value in it.
_STEPS, _STEPS_A_VALUE = 10_000, 6
_MAX_WIDTH = 1000
_VERB = re.compile(r"%([-+ 0#]*)(\d*)(?:\.(\d*))?(.?)", re.DOTALL)


class ExecutionError(Exception):
    """A valid template cannot be filled from this report."""


class CostError(ExecutionError):
    """The template exceeds the limit."""


def render(template: str, report: Mapping[str, Any]) -> str:
    """Fill a template. Raises TemplateError or ExecutionError."""
    filling = _Filling(report)
    filling.nodes(read(template), report)
    return "".join(filling.output)


Spend = Callable[[int], None]


def _values(value: Any) -> int:
    """The number of values within a value."""
    if isinstance(value, Mapping):
        return 1 + sum(map(_values, value.values()))
    return 1 + sum(map(_values, value)) if isinstance(value, list | tuple) else 1


class _Filling:
    """Fills one template."""

    def __init__(self, root: Mapping[str, Any]) -> None:
        self.output: list[str] = []
        self._root = root
        self._variables: list[tuple[str, Any]] = [("$", root)]
        self._allowed = _STEPS + _STEPS_A_VALUE * _values(root)
        self._left = self._allowed

    def _spend(self, characters: int) -> None:
        """Count a step and a text of this length against the limit."""
        self._left -= 1 + characters // _CHARACTERS_A_STEP
        if self._left < 0:
            raise CostError(f"the template takes more than {self._allowed} steps for this report")

    def _write(self, text: str) -> None:
        self._spend(len(text))
        self.output.append(text)

    def nodes(self, nodes: Sequence[Node], dot: Any) -> None:
        """Fill these parts; variables that they declare end with them."""
        depth = len(self._variables)
        for node in nodes:
            if isinstance(node, str):
                self._write(node)
            elif isinstance(node, Output):
                value = self._pipe(node.pipe, dot)
                if node.pipe.variables:
                    self._assign(node.pipe, (value,))
                else:
                    self._write(_shown(value, self._spend))
            else:
                self._branch(node, dot)
        del self._variables[depth:]

    def _assign(self, pipe: Pipe, values: tuple[Any, ...]) -> None:
        for name, value in zip(pipe.variables, values, strict=False):
            if pipe.declares:
                self._variables.append((name, value))
            else:
                self._spend(_CHARACTERS_A_STEP * len(self._variables) // _VARIABLES_A_STEP)
                place = max(place for place, (known, _) in enumerate(self._variables) if known == name)
                self._variables[place] = (name, value)

    def _branch(self, branch: Branch, dot: Any) -> None:
        depth = len(self._variables)
        value = self._pipe(branch.pipe, dot)
        if branch.kind == "range":
            self._range(branch, value, dot)
        else:
            self._assign(branch.pipe, (value,))
            inner = value if branch.kind == "with" and value else dot
            self.nodes(branch.body if value else branch.otherwise, inner)
        del self._variables[depth:]

    def _range(self, branch: Branch, value: Any, dot: Any) -> None:
        if value is not None and not isinstance(value, Mapping | list | tuple):
            raise ExecutionError("range can't iterate over a text or a number")
        if not value:
            self.nodes(branch.otherwise, dot)
            return
        pairs: Iterable[tuple[Any, Any]] = sorted(value.items()) if isinstance(value, Mapping) else enumerate(value)
        with_keys = len(branch.pipe.variables) > 1
        depth = len(self._variables)
        for key, item in pairs:
            self._spend(0)
            self._assign(branch.pipe, (key, item) if with_keys else (item,))
            self.nodes(branch.body, item)
            del self._variables[depth:]

    # --- values ---

    def _pipe(self, pipe: Pipe, dot: Any) -> Any:
        value: Any = None
        for number, command in enumerate(pipe.commands):
            value = self._value(command, dot, (value,) if number else ())
        return value

    def _value(self, operand: Operand, dot: Any, piped: tuple[Any, ...] = ()) -> Any:
        self._spend(0)
        if isinstance(operand, Literal):
            return operand.value
        if isinstance(operand, Path):
            return self._path(operand, dot)
        if not operand.function:
            raise ExecutionError("can't give argument to non-function")
        if operand.function in ("and", "or"):
            return self._either(operand, dot, piped)
        arguments = [*(self._value(inner, dot) for inner in operand.operands), *piped]
        return _call(operand.function, arguments, self._spend)

    def _either(self, operand: Call, dot: Any, piped: tuple[Any, ...]) -> Any:
        """`and`, `or`: the first operand that decides; further ones are not evaluated."""
        value: Any = None
        if not operand.operands and not piped:
            raise ExecutionError(f"wrong number of args for {operand.function}")
        for inner in operand.operands:
            value = self._value(inner, dot)
            if bool(value) == (operand.function == "or"):
                return value
        return piped[0] if piped else value

    def _path(self, path: Path, dot: Any) -> Any:
        if path.pipe is not None:
            value = self._pipe(path.pipe, dot)
        elif path.variable is None:
            value = dot
        else:
            self._spend(_CHARACTERS_A_STEP * len(self._variables) // _VARIABLES_A_STEP)
            # A range's variables do not exist in its `else`.
            value = next((value for name, value in reversed(self._variables) if name == path.variable), None)
        self._spend(len(path.fields))
        open_ended = False
        for name in path.fields:
            if isinstance(value, Mapping) and name in value:
                value = value[name]
            elif open_ended or (value is self._root and name in OPTIONAL):
                value = None
            else:
                raise ExecutionError(f"can't evaluate field {name}")
            open_ended = name in MAPS
        return value


# --- functions ---


def _call(name: str, arguments: list[Any], spend: Spend) -> Any:
    """Call a function. Raises ExecutionError."""
    try:
        if name in COMPARISONS:
            spend(sum(len(each) for each in arguments if isinstance(each, str)) // _CHARACTERS_A_STEP)
            return _compare(name, *arguments)
        match name:
            case "not":
                (value,) = arguments
                return not value
            case "len":
                (value,) = arguments
                return len(value if value is not None else ())
            case "index":
                return _index(*arguments)
            case "printf":
                return _printf(str(arguments[0]), arguments[1:], spend)
            case "print":
                return "".join(_shown(each, spend) for each in arguments)
            case "println":
                return " ".join(_shown(each, spend) for each in arguments) + "\n"
        (value,) = arguments
        return _json(value, spend)
    except (LookupError, TypeError, ValueError) as error:
        raise ExecutionError(f"error calling {name}: {error}") from error


def _json(value: Any, spend: Spend) -> str:
    # A text may become six times as long. A value of the report is encoded once before its length is counted.
    spend(6 * len(value) if isinstance(value, str) else 0)
    text = to_json(value, indent=False)
    spend(len(text))
    return text


def _index(value: Any, *keys: Any) -> Any:
    for key in keys:
        if isinstance(value, Mapping):
            if not isinstance(key, str):
                raise TypeError("cannot index a map by a number")
            value = value.get(key)
        elif isinstance(key, bool) or not isinstance(key, int) or key < 0:
            raise LookupError("index out of range")
        else:
            value = value[key]
    return value


def _kind(value: Any) -> type:
    for kind in (bool, int, float, str):
        if isinstance(value, kind):
            return kind
    raise TypeError("non-comparable type")


def _compare(name: str, first: Any, *others: Any) -> bool:
    if not others or (len(others) > 1 and name != "eq"):
        raise TypeError("wrong number of args")
    if any(_kind(other) is not _kind(first) for other in others):
        raise TypeError("incompatible types for comparison")
    other = others[0]
    match name:
        case "eq":
            return first in others
        case "ne":
            return bool(first != other)
        case _ if isinstance(first, bool):
            raise TypeError("invalid type for comparison")
        case "lt":
            return bool(first < other)
        case "le":
            return bool(first <= other)
        case "gt":
            return bool(first > other)
    return bool(first >= other)


def _printf(pattern: str, arguments: list[Any], spend: Spend) -> str:
    """Go's verbs v, s, q, d, x, t, f and e; missing and extra operands are shown like in Go."""
    rest = list(arguments)

    def one(match: re.Match[str]) -> str:
        flags, width, precision, verb = match.groups()
        spend(0)
        if verb == "%":
            return "%"
        if not rest:
            return f"%!{verb}(MISSING)"
        if int(width or 0) > _MAX_WIDTH or int(precision or 0) > _MAX_WIDTH:
            raise ValueError(f"a width is at most {_MAX_WIDTH}")
        spend(int(width or 0) + int(precision or 0))
        value = rest.pop(0)
        point = "" if precision is None else f".{precision}"
        if verb in "vst":
            # Only numbers are padded with zeros.
            flags = flags if isinstance(value, int | float) else flags.replace("0", "")
            return f"%{flags}{width}{point}s" % _shown(value, spend)
        if verb == "q":
            return f"%{flags}{width}s" % _json(value, spend)
        if verb in "dxXfeEg":
            return str(f"%{flags}{width}{point}{verb}" % value)
        return f"%!{verb}({_shown(value, spend)})"

    spend(len(pattern))
    text = _VERB.sub(one, pattern)
    return text + (f"%!(EXTRA {', '.join(_shown(each, spend) for each in rest)})" if rest else "")


def _shown(value: Any, spend: Spend) -> str:
    """The text of a value as a template prints it, counted against the limit."""
    text = _text(value)
    spend(len(text))
    return text


def _text(value: Any) -> str:
    match value:
        case None:
            return "<no value>"
        case bool():
            return str(value).lower()
        case list() | tuple():
            return "[" + " ".join(map(_text, value)) + "]"
        case dict() if type(value) is dict:
            return "map[" + " ".join(f"{key}:{_text(item)}" for key, item in sorted(value.items())) + "]"
    return str(value)
