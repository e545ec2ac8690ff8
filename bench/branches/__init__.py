"""Benchmark of branches and checkpoints of machines that have done work. docs/performance/branches.md has the method."""
