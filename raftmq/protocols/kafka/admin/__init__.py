"""Metadata, and the admin requests for topics, configs, ACLs, quotas, users, transactions and the cluster."""
