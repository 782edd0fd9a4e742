"""Runs a user's own application as the workload of an experiment.

``plan`` is its schema, ``processes`` runs its commands, ``progress`` records what the broker sees of it, and ``runner``
takes it through the phases of a run.
"""
