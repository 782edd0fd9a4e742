"""The administration APIs, such as ``client.admin`` and ``client.groups``."""
