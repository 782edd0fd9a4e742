"""This private package has the building blocks of the blocking client."""
