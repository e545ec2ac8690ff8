"""Measures everything that docs/performance/results.md shows."""
