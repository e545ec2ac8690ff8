"""Benchmark of real programs on the software CPU, beside the host and QEMU, and of the cost of short-lived children."""
