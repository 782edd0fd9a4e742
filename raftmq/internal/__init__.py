"""Generated messages that nodes exchange and store. Do not edit them: run `make proto`."""
