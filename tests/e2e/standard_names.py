"""Prints the names of the standard library that the sources in a directory use, and that this Python lacks.

Which names exist also depends on the headers and libraries with which a Python was built, and a type checker does not
know those. This program needs only the standard library, so that any Python can run it.
"""

import ast
import pkgutil
import sys
from collections.abc import Iterator
from pathlib import Path


def list_used_names(source: str) -> Iterator[str]:
    """Yield the full name of each import from the standard library, and of each attribute that is read through one."""
    nodes = list(ast.walk(ast.parse(source)))
    imported = dict(pair for node in nodes for pair in _list_bindings(node))
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from filter(_is_standard, (alias.name for alias in node.names))
        yield from filter(_is_standard, (name for _, name in _list_bindings(node)))
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            first, _, rest = ast.unparse(node).partition(".")
            if _is_standard(imported.get(first, "")) and all(map(str.isidentifier, rest.split("."))):
                yield f"{imported[first]}.{rest}"


def _list_bindings(node: ast.AST) -> Iterator[tuple[str, str]]:
    """Yield the local and the full name of all that an import statement binds."""
    if isinstance(node, ast.Import):
        for alias in node.names:
            package = alias.name.partition(".")[0]
            yield (alias.asname, alias.name) if alias.asname else (package, package)
    elif isinstance(node, ast.ImportFrom) and not node.level:
        yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)


def _is_standard(name: str) -> bool:
    return name.partition(".")[0] in sys.stdlib_module_names


def _exists(name: str) -> bool:
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


if __name__ == "__main__":
    (directory,) = map(Path, sys.argv[1:])
    paths = sorted(directory.rglob("*.py"))
    assert paths, f"{directory} has no sources"
    for path in paths:
        for name in sorted(set(list_used_names(path.read_text()))):
            if not _exists(name):
                print(f"{path.relative_to(directory)}: {name}")
