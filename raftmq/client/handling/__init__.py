"""What queue workers and group members share when they run handlers, and the service that runs several of them."""
