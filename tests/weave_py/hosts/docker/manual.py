"""The text of docs/hosts/docker.md, and its tables of options."""

import re
from pathlib import Path

PAGE = (Path(__file__).parents[4] / "docs/hosts/docker.md").read_text(encoding="utf-8")
_SECTION = PAGE.partition("\n## Options\n")[2].partition("\n## ")[0]
# The result's first word by each text in code style of the first column.
TABLE = {
    name.removeprefix("-o ").removeprefix("--driver-opt ").split()[0]: result
    for names, result in re.findall(r"^\|(.*)\| (applied|refused|logged|finding)\b.*\|$", _SECTION, re.MULTILINE)
    for name in re.findall(r"`([^`=]+)[^`]*`", names)
}
