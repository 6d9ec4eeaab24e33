"""weave_py, a mesh overlay router for containers. docs/internals/architecture.md describes its packages."""

import os
import sys

# The only source of the version: script/generate copies it.
__version__ = "0.5.0"

# A wheel has our other top-level packages in `_lib` (see setup.py), because their names are generic and `dns` is also
# dnspython's. A checkout has them next to this package.
_LIB = os.path.join(os.path.dirname(__file__), "_lib")
if os.path.isdir(_LIB):
    sys.path.insert(0, _LIB)
