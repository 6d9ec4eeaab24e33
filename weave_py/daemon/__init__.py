"""The router process: `process` prepares the host, `assemble` lists the components, and `daemon` runs them."""
