"""The simulated clients: producers, consumers, workers and transactions."""
