"""Anti-entropy: routers compare digests of their replicated state, and send again what differs."""
