"""Measures everything that docs/performance/results.md shows. docs/performance/methods.md has the methods."""
