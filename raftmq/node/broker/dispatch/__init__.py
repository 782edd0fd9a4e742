"""The path of a call from the wire to its handler: the method table, routing to leaders, deadlines and streams."""
