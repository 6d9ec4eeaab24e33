"""BPF programs and maps: a loader for compiled objects, the bpf(2) system call, and attachment to interfaces."""
