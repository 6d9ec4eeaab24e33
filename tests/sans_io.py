"""A contract for import-linter, which holds the modules that call themselves "Sans-IO" to their word."""

import ast
from pathlib import Path

from importlinter.contracts.forbidden import ForbiddenContract


class SansIoContract(ForbiddenContract):
    """A `forbidden` contract that finds its own `source_modules`."""

    def __init__(self, name, session_options, contract_options):
        modules = [module for root in session_options["root_packages"] for module in _find_marked_modules(Path(root))]
        super().__init__(name, session_options, {**contract_options, "source_modules": modules})


def _find_marked_modules(root):
    for path in root.rglob("*.py"):
        source = path.read_text()
        if "sans-io" in source.lower() and "sans-io" in (ast.get_docstring(ast.parse(source)) or "").lower():
            yield ".".join(path.with_suffix("").parts).removesuffix(".__init__")
