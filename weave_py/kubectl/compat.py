"""Recognises the image of 0.1.0, in which the plugin must run none of its steps."""

# That image lacks this file. Its `weave-kube` would take a subcommand for a peer, and start a second router.
EXIT_OLD_IMAGE = 99
IMAGE_TEST = f"test -e /usr/local/bin/kubectl-weave || exit {EXIT_OLD_IMAGE}"
