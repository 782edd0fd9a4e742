"""The commands that run mirrors, and fail over and back."""
