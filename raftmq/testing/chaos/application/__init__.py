"""Runs a user's own application as the workload of an experiment.

``schema`` defines its section of the experiment file, ``process_runner`` runs its commands, ``consumer_progress``
records its progress as the broker counts it, and ``runner`` takes it through the phases of a run. ``traced_node``
reports deliveries and acknowledgements through ``triggers``, and ``message_life`` explains a failure with them.
"""
