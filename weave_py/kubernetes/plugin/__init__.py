"""The kubectl plugin `kubectl weave`, which runs on the operator's machine (docs/kubernetes/operating.md).

`main` selects a module of `commands`. These find their pods through `routers`, and make all requests through `client`.
The modules without I/O, such as `corefile` and `diagnosis`, also serve `weave-kube` in the image.

The package needs only the standard library of Python 3.9. script/generate packs it into deploy/kubectl-weave,
together with the few other modules that it may import.

Root on a node controls the output and the status of that node's pods. The plugin therefore composes every object,
argument and path itself, and uses a value from a node only after `node_output` has validated it.
"""
