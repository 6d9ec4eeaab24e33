"""The router as a whole: `process` prepares the host, `assemble` lists the components, and `checks` the checks."""
