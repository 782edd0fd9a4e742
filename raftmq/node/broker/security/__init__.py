"""The checks that every call passes: authentication, authorization and quotas."""
