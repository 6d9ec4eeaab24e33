"""The entry point of podman's network driver. Installed drivers name this module, so it must not move."""

import sys

from weave_py.hosts.docker.netavark import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
