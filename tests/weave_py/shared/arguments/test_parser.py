"""The argument parser in the syntax of each program, and typed flags."""

import pytest

from weave_py.shared.arguments.fields import Flag, FlagSet, InvalidValueError, one_of
from weave_py.shared.arguments.parser import MissingValueError, Option, Other, Syntax, scan_arguments

OPTIONS = [Option("--port", "", "port"), Option("--json", "", "", aliases=["-j"])]
COMMAND, GO, NPC = Syntax


def scan(line: str, syntax: Syntax) -> str:
    """Options as `name:value`, unknown options with a leading `?`, and operands unchanged."""
    marks = {Other.OPERAND: "", Other.UNKNOWN_OPTION: "?"}
    return " ".join(
        f"{marks[option]}{text}" if isinstance(option, Other) else f"{option.name[2:]}:{text}"
        for option, text in scan_arguments(line.split(), OPTIONS, syntax)
    )


@pytest.mark.parametrize("syntax", Syntax)
def test_options_are_found_between_operands_in_both_forms(syntax: Syntax) -> None:
    assert scan("a --port 1 b --port=2=3 --port= --x=1 -j", syntax) == "a port:1 b port:2=3 port: ?--x=1 json:true"


@pytest.mark.parametrize(
    ("line", "syntax", "expected"),
    [
        ("-port 1", COMMAND, "?-port 1"),
        ("-port 1 ---port 2", GO, "port:1 port:2"),
        ("-port 1", NPC, "port:1"),
        ("--json=false", COMMAND, "?--json=false"),
        ("--json=false", GO, "json:false"),
        ("--json false", GO, "json:true false"),
        ("--json false", NPC, "json:false"),
        ("--json --port -1", NPC, "json:true port:-1"),
        ("--port --json 1", COMMAND, "port:1 json:true"),
        ("--port --json 1", GO, "port:--json 1"),
        ("- -- --json", COMMAND, "?- ?-- json:true"),
        ("- -- --json", GO, "- --json"),
        ("port json", GO, "port json"),
    ],
)
def test_syntax_decides_how_arguments_are_read(line: str, syntax: Syntax, expected: str) -> None:
    assert scan(line, syntax) == expected


@pytest.mark.parametrize(("line", "syntax"), [("--port", GO), ("--port --json", COMMAND), ("--port --other 1", NPC)])
def test_option_without_a_value_is_refused(line: str, syntax: Syntax) -> None:
    with pytest.raises(MissingValueError, match="--port needs a value"):
        scan(line, syntax)


class Example(FlagSet):
    size = Flag("--size", int, "a size", "bytes", default=8)
    mode = Flag("--mode", one_of("a", "b"), "a mode", "mode", default="a")


def test_flag_is_parsed_when_it_is_read() -> None:
    flags = Example()
    flags.texts = {Example.mode: "c"}
    assert Example.list_flags() == (Example.size, Example.mode)
    assert flags.size == 8
    with pytest.raises(InvalidValueError, match="--mode: expected one of a, b, got 'c'"):
        _ = flags.mode
