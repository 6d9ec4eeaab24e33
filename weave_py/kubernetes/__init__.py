"""What only Kubernetes needs: the router on a node, `kubectl weave`, HTTPPolicy and joined clusters."""
