"""Tests on a real Kubernetes cluster (lab/kubernetes)."""
