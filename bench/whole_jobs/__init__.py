"""Benchmark of three whole jobs, beside Docker. docs/performance/jobs.md has the method."""
