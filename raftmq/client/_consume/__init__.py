"""Private: fetching, group membership and offset commits for consumers."""
