"""The path of the real kubectl; None if it is not installed."""

import os
import shutil
import sys
from pathlib import Path

KUBECTL = shutil.which("kubectl", path=f"{Path(sys.executable).parent}:{os.environ.get('PATH', '')}")
