"""What the clients were told, and reference models of what they should have been told."""
