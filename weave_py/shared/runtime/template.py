"""Parses the templates of `weave report -f`, which are the commonly used subset of Go's text/template. Sans-IO.

It supports fields, variables, pipelines, `range`, `if`, `else`, `with`, `end`, trim markers, comments and a dozen
functions. Anything else is refused by name. The whole template is parsed before it is executed, so syntax errors do
not depend on the report. `template_exec.py` executes it. Source: Go's text/template documentation.
"""

import ast
import re
import warnings
from dataclasses import dataclass, field

COMPARISONS = frozenset(("eq", "ne", "lt", "le", "gt", "ge"))
FUNCTIONS = frozenset(("and", "or", "not", "len", "index", "printf", "print", "println", "json")) | COMPARISONS
_BLOCKS = frozenset(("range", "if", "with"))
_UNSUPPORTED_ACTIONS = frozenset(("template", "define", "block", "break", "continue"))
_UNSUPPORTED_FUNCTIONS = frozenset(("html", "js", "urlquery", "call", "slice"))
_MAX_DEPTH = 50
_MAX_DIGITS = 100
_CONSTANTS = {"true": True, "false": False, "nil": None}

_COMMENT = re.compile(r"\s*/\*.*?\*/", re.DOTALL)
_CLOSE = re.compile(r"(\s-)?\}\}")
_TOKEN = re.compile(
    r"""(?P<space>\s+)|(?P<string>"(?:[^"\\\n]|\\.)*"|`[^`]*`)|(?P<number>[-+]?\d+(?:\.\d+)?)"""
    r"""|(?P<field>\.[A-Za-z_]\w*|\.)|(?P<variable>\$\w*)|(?P<assign>:=|=)|(?P<word>[A-Za-z_]\w*)|(?P<mark>[()|,])"""
)


class TemplateError(Exception):
    """The template is invalid."""


@dataclass(frozen=True, slots=True)
class Constant:
    """A constant."""

    value: object


@dataclass(frozen=True, slots=True)
class FieldChain:
    """A chain of fields of the dot (if `variable` is None), of a variable, or of a pipeline in parentheses."""

    variable: str | None
    fields: tuple[str, ...]
    pipeline: Pipeline | None = None


@dataclass(frozen=True, slots=True)
class FunctionCall:
    """A function with its operands."""

    function: str
    operands: tuple[Operand, ...]


Operand = Constant | FieldChain | FunctionCall


@dataclass(frozen=True, slots=True)
class Pipeline:
    """Commands of which each gets the value of the previous one as its last operand."""

    variables: tuple[str, ...]  # these get the final value
    commands: tuple[Operand, ...]
    declares: bool = True  # whether the variables are new (`:=`) or exist (`=`)


@dataclass(slots=True)
class Branch:
    """A block of `range`, `if` or `with`, with its content."""

    kind: str
    pipeline: Pipeline
    body: list[TemplateNode] = field(default_factory=list)
    otherwise: list[TemplateNode] = field(default_factory=list)


# Text, a pipeline whose value is printed, or a block.
TemplateNode = str | Pipeline | Branch


@dataclass(frozen=True, slots=True)
class _Token:
    kind: str
    text: str
    # Whether white space precedes it: in `(f).Name` the name is a field of the result, in `f .Name` an operand.
    spaced: bool


@dataclass(slots=True)
class _OpenBlock:
    """A block that awaits its `end`."""

    branch: Branch
    outer: list[TemplateNode]
    variables: int
    chained: bool  # it was opened by `else if`, and ends with the enclosing block
    in_otherwise: bool = False


class _TemplateParser:
    """A recursive-descent parser for one template."""

    def __init__(self, template: str) -> None:
        self._template = template
        self._position = 0
        self._variables = ["$"]
        self._stack: list[_OpenBlock] = []
        self._current: list[TemplateNode] = []
        self._tokens: list[_Token] = []
        self._depth = 0

    def make_error(self, text: str) -> TemplateError:
        """Create an error that names the current line."""
        line = self._template.count("\n", 0, self._position) + 1
        return TemplateError(f"template: format:{line}: {text}")

    def parse_template(self) -> list[TemplateNode]:
        """Parse the whole template. Raises TemplateError."""
        root = self._current
        trim = False
        while True:
            start = self._template.find("{{", self._position)
            text = self._template[self._position :] if start < 0 else self._template[self._position : start]
            trimming = start >= 0 and re.match(r"-\s", self._template[start + 2 : start + 4]) is not None
            text = text.lstrip() if trim else text
            text = text.rstrip() if trimming else text
            if text:
                self._current.append(text)
            if start < 0:
                break
            self._position = start + (3 if trimming else 2)
            trim = self._parse_action()
        if self._stack:
            self._position = len(self._template)
            raise self.make_error("unexpected EOF")
        return root

    # --- one action ---

    def _parse_action(self) -> bool:
        """Parse up to the closing braces; returns whether they trim the following text."""
        comment = _COMMENT.match(self._template, self._position)
        if comment is not None:
            self._position = comment.end()
            trim = self._parse_delimiter()
            if trim is None:
                raise self.make_error("comment ends before closing delimiter")
            return trim
        self._tokens, spaced = [], False
        while (trim := self._parse_delimiter()) is None:
            match = _TOKEN.match(self._template, self._position)
            if match is None or match.lastgroup is None:
                rest = self._template[self._position : self._position + 1]
                raise self.make_error(f"unexpected {rest!r} in action" if rest else "unclosed action")
            if match.lastgroup != "space":
                self._tokens.append(_Token(match.lastgroup, match[0], spaced))
            spaced = match.lastgroup == "space"
            self._position = match.end()
        self._parse_statement()
        return trim

    def _parse_delimiter(self) -> bool | None:
        match = _CLOSE.match(self._template, self._position)
        if match is None:
            return None
        self._position = match.end()
        return match[1] is not None

    def _parse_statement(self) -> None:
        if not self._tokens:
            raise self.make_error("missing value for command")
        keyword = self._tokens[0].text if self._tokens[0].kind == "word" else ""
        if keyword in _UNSUPPORTED_ACTIONS:
            raise self.make_error(f"unsupported action {{{{{keyword}}}}}")
        if keyword in _BLOCKS:
            del self._tokens[0]
            self._open_block(keyword, chained=False)
        elif keyword == "else":
            del self._tokens[0]
            self._parse_else()
        elif keyword == "end":
            del self._tokens[0]
            self._expect_no_tokens("end")
            self._close_block()
        else:
            self._current.append(self._parse_whole_pipeline("command"))

    def _open_block(self, kind: str, *, chained: bool) -> None:
        if len(self._stack) >= _MAX_DEPTH:
            raise self.make_error(f"blocks are nested more than {_MAX_DEPTH} deep")
        variables = len(self._variables)
        branch = Branch(kind, self._parse_whole_pipeline(kind))
        self._current.append(branch)
        self._stack.append(_OpenBlock(branch, self._current, variables, chained))
        self._current = branch.body

    def _parse_else(self) -> None:
        if not self._stack or self._stack[-1].in_otherwise:
            raise self.make_error("unexpected {{else}}")
        top = self._stack[-1]
        top.in_otherwise = True
        self._current = top.branch.otherwise
        if self._tokens:
            kind = self._tokens.pop(0).text
            if kind not in ("if", "with"):
                raise self.make_error(f"unexpected <{kind}> in else")
            self._open_block(kind, chained=True)

    def _close_block(self) -> None:
        if not self._stack:
            raise self.make_error("unexpected {{end}}")
        while True:
            top = self._stack.pop()
            self._current = top.outer
            del self._variables[top.variables :]
            if not top.chained:
                return

    def _expect_no_tokens(self, context: str) -> None:
        if self._tokens:
            raise self.make_error(f"unexpected <{self._tokens[0].text}> in {context}")

    # --- pipelines ---

    def _parse_whole_pipeline(self, context: str) -> Pipeline:
        pipeline = self._parse_pipeline(context)
        self._expect_no_tokens(context)
        return pipeline

    def _parse_pipeline(self, context: str) -> Pipeline:
        variables, declares = self._parse_assignment(several=context == "range")
        commands = [self._parse_command(context, piped=False)]
        while self._next_is("|"):
            del self._tokens[0]
            commands.append(self._parse_command(context, piped=True))
        self._variables += variables if declares else ()
        return Pipeline(variables, tuple(commands), declares)

    def _parse_assignment(self, several: bool) -> tuple[tuple[str, ...], bool]:
        """Parse the variables before `:=` or `=`. Also returns whether the operator was `:=`."""
        kinds = [token.kind if token.kind != "mark" else token.text for token in self._tokens[:4]]
        for length, form in ((1, ["variable", "assign"]), (3, ["variable", ",", "variable", "assign"])):
            if kinds[: length + 1] != form:
                continue
            if length == 3 and not several:
                raise self.make_error("too many declarations")
            names = tuple(token.text for token in self._tokens[:length:2])
            declares = self._tokens[length].text == ":="
            for name in names if not declares else ():
                self._require_variable(name)
            del self._tokens[: length + 1]
            return names, declares
        return (), True

    def _require_variable(self, name: str) -> None:
        if name not in self._variables:
            raise self.make_error(f'undefined variable "{name}"')

    def _next_is(self, text: str) -> bool:
        return bool(self._tokens) and (self._tokens[0].kind, self._tokens[0].text) == ("mark", text)

    def _parse_command(self, context: str, *, piped: bool) -> Operand:
        if not self._tokens or (self._tokens[0].kind == "mark" and self._tokens[0].text != "("):
            raise self.make_error(f"missing value for {context}")
        function = None
        if self._tokens[0].kind == "word" and self._tokens[0].text not in _CONSTANTS:
            function = self._check_function(self._tokens.pop(0).text)
        operands = []
        while self._tokens and not self._next_is("|") and not self._next_is(")"):
            operands.append(self._parse_operand())
        if function is not None:
            return FunctionCall(function, tuple(operands))
        if isinstance(operands[0], Constant) and (piped or len(operands) > 1):
            raise self.make_error("non executable command in pipeline")
        return operands[0] if len(operands) == 1 and not piped else FunctionCall("", tuple(operands))

    def _check_function(self, name: str) -> str:
        if name in _UNSUPPORTED_FUNCTIONS:
            raise self.make_error(f'unsupported function "{name}"')
        if name not in FUNCTIONS:
            raise self.make_error(f'function "{name}" not defined')
        return name

    def _parse_operand(self) -> Operand:
        token = self._tokens.pop(0)
        match token.kind:
            case "string":
                return Constant(self._unquote_string(token.text))
            case "number":
                if len(token.text) > _MAX_DIGITS:
                    raise self.make_error(f"a number has more than {_MAX_DIGITS} digits")
                return Constant(float(token.text) if "." in token.text else int(token.text))
            case "field":
                return FieldChain(None, (token.text[1:], *self._parse_fields()) if token.text != "." else ())
            case "variable":
                self._require_variable(token.text)
                return FieldChain(token.text, self._parse_fields())
            case "word" if token.text in _CONSTANTS:
                return Constant(_CONSTANTS[token.text])
            case "word":
                return FunctionCall(self._check_function(token.text), ())
            case "mark" if token.text == "(":
                return self._parse_parenthesized()
        raise self.make_error(f"unexpected <{token.text}> in operand")

    def _parse_parenthesized(self) -> FieldChain:
        self._depth += 1
        if self._depth > _MAX_DEPTH:
            raise self.make_error(f"brackets are nested more than {_MAX_DEPTH} deep")
        pipeline = self._parse_pipeline("parenthesized pipeline")
        if not self._next_is(")"):
            raise self.make_error("unclosed left paren")
        if pipeline.variables:
            raise self.make_error("unsupported assignment in brackets")
        del self._tokens[0]
        self._depth -= 1
        return FieldChain(None, self._parse_fields(), pipeline)

    def _parse_fields(self) -> tuple[str, ...]:
        """Parse the fields that follow without white space."""
        names: list[str] = []
        while self._tokens and self._tokens[0].kind == "field" and not self._tokens[0].spaced:
            names.append(self._tokens.pop(0).text[1:])
        return tuple(names)

    def _unquote_string(self, text: str) -> str:
        if text[0] == "`":
            return text[1:-1]
        try:
            # Python would write a warning about an unknown escape sequence to the router's log.
            with warnings.catch_warnings(action="ignore"):
                return str(ast.literal_eval(text))
        except SyntaxError, ValueError:
            raise self.make_error(f"invalid syntax: {text}") from None


def parse_template(template: str) -> list[TemplateNode]:
    """Parse a template. Raises TemplateError."""
    return _TemplateParser(template).parse_template()
