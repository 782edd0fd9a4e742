"""This private package implements fetching, group membership and offset commits for consumers."""
