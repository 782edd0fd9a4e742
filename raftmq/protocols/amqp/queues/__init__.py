"""What all kinds of queue share: their interface, the choice of a consumer, leases and dead-lettering."""
