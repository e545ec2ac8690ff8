"""Fills the caches of the jobs, which are then measured in a namespace without a network."""

from . import evaluation, fresh_databases

evaluation.download()
fresh_databases.download()
