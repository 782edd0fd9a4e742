"""Generated code of the public API. Do not edit it: run `make proto`."""
