"""eBPF without libbpf: reads compiled objects, loads them with bpf(2), and attaches their programs."""
