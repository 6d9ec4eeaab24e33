"""Executes the templates of `weave report -f` on a report. Sans-IO.

This runs on the router's event loop, so every step and all generated text count against a budget. The budget grows with
the report, so that a template can always visit all of it. Source: Go's text/template documentation.
"""

import operator
import re
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any

from weave_py.shared.runtime.report import MAPS, OPTIONAL, to_json
from weave_py.shared.runtime.template import (
    COMPARISONS,
    Branch,
    Constant,
    FieldChain,
    FunctionCall,
    Operand,
    Pipeline,
    TemplateNode,
    parse_template,
)

# A step takes about a microsecond, and so does generating this many characters.
_CHARACTERS_PER_STEP = 100
# Searching this many variables, or following this many fields, also counts as a step.
_VARIABLES_PER_STEP, _FIELDS_PER_STEP = 20, 4
# The budget: steps for any report, and further steps for each value in it.
_BASE_STEPS, _STEPS_PER_VALUE = 10_000, 6
_MAX_WIDTH = 1000
_VERB = re.compile(r"%([-+ 0#]*)(\d*)(?:\.(\d*))?(.?)", re.DOTALL)


class ExecutionError(Exception):
    """A valid template cannot be executed on this report."""


class CostError(ExecutionError):
    """The template exceeds its budget."""


def render_template(template: str, report: Mapping[str, Any]) -> str:
    """Execute a template. Raises TemplateError or ExecutionError."""
    execution = _Execution(report)
    execution.execute_nodes(parse_template(template), report)
    return "".join(execution.output)


Spend = Callable[[int], None]


def _count_values(value: Any) -> int:
    """Count the values in a nested value, including itself."""
    if isinstance(value, Mapping):
        return 1 + sum(map(_count_values, value.values()))
    return 1 + sum(map(_count_values, value)) if isinstance(value, list | tuple) else 1


class _Execution:
    """Executes one template."""

    def __init__(self, root: Mapping[str, Any]) -> None:
        self.output: list[str] = []
        self._root = root
        self._variables: list[tuple[str, Any]] = [("$", root)]
        self._budget = _BASE_STEPS + _STEPS_PER_VALUE * _count_values(root)
        self._remaining = self._budget

    def _spend_budget(self, characters: int) -> None:
        """Charge one step and this many characters to the budget."""
        self._remaining -= 1 + characters // _CHARACTERS_PER_STEP
        if self._remaining < 0:
            raise CostError(f"the template takes more than {self._budget} steps for this report")

    def _write_text(self, text: str) -> None:
        self._spend_budget(len(text))
        self.output.append(text)

    def execute_nodes(self, nodes: Sequence[TemplateNode], dot: Any) -> None:
        """Execute these nodes. The variables that they declare go out of scope afterwards."""
        depth = len(self._variables)
        for node in nodes:
            if isinstance(node, str):
                self._write_text(node)
            elif isinstance(node, Pipeline):
                value = self._evaluate_pipeline(node, dot)
                if node.variables:
                    self._assign_variables(node, (value,))
                else:
                    self._write_text(_print_value(value, self._spend_budget))
            else:
                self._execute_branch(node, dot)
        del self._variables[depth:]

    def _assign_variables(self, pipeline: Pipeline, values: tuple[Any, ...]) -> None:
        for name, value in zip(pipeline.variables, values, strict=False):
            if pipeline.declares:
                self._variables.append((name, value))
            else:
                self._spend_budget(_CHARACTERS_PER_STEP * len(self._variables) // _VARIABLES_PER_STEP)
                index = max(index for index, (known, _) in enumerate(self._variables) if known == name)
                self._variables[index] = (name, value)

    def _execute_branch(self, branch: Branch, dot: Any) -> None:
        depth = len(self._variables)
        value = self._evaluate_pipeline(branch.pipeline, dot)
        if branch.kind == "range":
            self._execute_range(branch, value, dot)
        else:
            self._assign_variables(branch.pipeline, (value,))
            inner = value if branch.kind == "with" and value else dot
            self.execute_nodes(branch.body if value else branch.otherwise, inner)
        del self._variables[depth:]

    def _execute_range(self, branch: Branch, value: Any, dot: Any) -> None:
        if value is not None and not isinstance(value, Mapping | list | tuple):
            raise ExecutionError("range can't iterate over a text or a number")
        if not value:
            self.execute_nodes(branch.otherwise, dot)
            return
        pairs: Iterable[tuple[Any, Any]] = sorted(value.items()) if isinstance(value, Mapping) else enumerate(value)
        with_keys = len(branch.pipeline.variables) > 1
        depth = len(self._variables)
        for key, item in pairs:
            self._spend_budget(0)
            self._assign_variables(branch.pipeline, (key, item) if with_keys else (item,))
            self.execute_nodes(branch.body, item)
            del self._variables[depth:]

    # --- values ---

    def _evaluate_pipeline(self, pipeline: Pipeline, dot: Any) -> Any:
        value: Any = None
        for number, command in enumerate(pipeline.commands):
            value = self._evaluate_operand(command, dot, (value,) if number else ())
        return value

    def _evaluate_operand(self, operand: Operand, dot: Any, piped: tuple[Any, ...] = ()) -> Any:
        self._spend_budget(0)
        if isinstance(operand, Constant):
            return operand.value
        if isinstance(operand, FieldChain):
            return self._evaluate_fields(operand, dot)
        if not operand.function:
            raise ExecutionError("can't give argument to non-function")
        if operand.function in ("and", "or"):
            return self._evaluate_logical(operand, dot, piped)
        arguments = [*(self._evaluate_operand(inner, dot) for inner in operand.operands), *piped]
        return _call_function(operand.function, arguments, self._spend_budget)

    def _evaluate_logical(self, operand: FunctionCall, dot: Any, piped: tuple[Any, ...]) -> Any:
        """Evaluate `and` or `or`, short-circuiting at the first operand that decides."""
        value: Any = None
        if not operand.operands and not piped:
            raise ExecutionError(f"wrong number of args for {operand.function}")
        for inner in operand.operands:
            value = self._evaluate_operand(inner, dot)
            if bool(value) == (operand.function == "or"):
                return value
        return piped[0] if piped else value

    def _evaluate_fields(self, chain: FieldChain, dot: Any) -> Any:
        if chain.pipeline is not None:
            value = self._evaluate_pipeline(chain.pipeline, dot)
        elif chain.variable is None:
            value = dot
        else:
            self._spend_budget(_CHARACTERS_PER_STEP * len(self._variables) // _VARIABLES_PER_STEP)
            # A range's variables do not exist in its `else`.
            value = next((value for name, value in reversed(self._variables) if name == chain.variable), None)
        self._spend_budget(_CHARACTERS_PER_STEP * len(chain.fields) // _FIELDS_PER_STEP)
        open_ended = False
        for name in chain.fields:
            if isinstance(value, Mapping) and name in value:
                value = value[name]
            elif open_ended or (value is self._root and name in OPTIONAL):
                value = None
            else:
                raise ExecutionError(f"can't evaluate field {name}")
            open_ended = name in MAPS
        return value


# --- functions ---


def _call_function(name: str, arguments: list[Any], spend: Spend) -> Any:
    """Call a function. Raises ExecutionError."""
    try:
        if name in COMPARISONS:
            spend(sum(len(argument) for argument in arguments if isinstance(argument, str)) // _CHARACTERS_PER_STEP)
            return _compare_values(name, *arguments)
        match name:
            case "not":
                (value,) = arguments
                return not value
            case "len":
                (value,) = arguments
                return len(value if value is not None else ())
            case "index":
                return _index_value(*arguments)
            case "printf":
                return _format_printf(str(arguments[0]), arguments[1:], spend)
            case "print":
                return "".join(_print_value(argument, spend) for argument in arguments)
            case "println":
                return " ".join(_print_value(argument, spend) for argument in arguments) + "\n"
        (value,) = arguments
        return _encode_json(value, spend)
    except (LookupError, TypeError, ValueError) as error:
        raise ExecutionError(f"error calling {name}: {error}") from error


def _encode_json(value: Any, spend: Spend) -> str:
    # Escaping can make a string six times as long. A value of the report is charged only after it has been encoded.
    spend(6 * len(value) if isinstance(value, str) else 0)
    text = to_json(value, indent=False)
    spend(len(text))
    return text


def _index_value(value: Any, *keys: Any) -> Any:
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


def _comparable_type(value: Any) -> type:
    for kind in (bool, int, float, str):
        if isinstance(value, kind):
            return kind
    raise TypeError("non-comparable type")


def _compare_values(name: str, first: Any, *others: Any) -> bool:
    if not others or (len(others) > 1 and name != "eq"):
        raise TypeError("wrong number of args")
    if any(_comparable_type(other) is not _comparable_type(first) for other in others):
        raise TypeError("incompatible types for comparison")
    if isinstance(first, bool) and name not in ("eq", "ne"):
        raise TypeError("invalid type for comparison")
    # Go's comparisons have the names of Python's operators.
    return any(getattr(operator, name)(first, other) for other in others)


def _format_printf(pattern: str, arguments: list[Any], spend: Spend) -> str:
    """Format with Go's verbs v, s, q, d, x, t, f and e. Missing and extra operands are shown as in Go."""
    rest = list(arguments)

    def format_verb(match: re.Match[str]) -> str:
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
            return f"%{flags}{width}{point}s" % _print_value(value, spend)
        if verb == "q":
            return f"%{flags}{width}s" % _encode_json(value, spend)
        if verb in "dxXfeEg":
            return str(f"%{flags}{width}{point}{verb}" % value)
        return f"%!{verb}({_print_value(value, spend)})"

    spend(len(pattern))
    text = _VERB.sub(format_verb, pattern)
    return text + (f"%!(EXTRA {', '.join(_print_value(argument, spend) for argument in rest)})" if rest else "")


def _print_value(value: Any, spend: Spend) -> str:
    """Format a value as a template prints it, and charge the text to the budget."""
    text = _format_value(value)
    spend(len(text))
    return text


def _format_value(value: Any) -> str:
    match value:
        case None:
            return "<no value>"
        case bool():
            return str(value).lower()
        case list() | tuple():
            return "[" + " ".join(map(_format_value, value)) + "]"
        case dict() if type(value) is dict:
            return "map[" + " ".join(f"{key}:{_format_value(item)}" for key, item in sorted(value.items())) + "]"
    return str(value)
