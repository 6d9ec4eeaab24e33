"""The entry point of podman's network driver. The drivers that earlier releases installed name this module."""

import sys

from weave_py.docker.netavark import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
