"""The commands of the command line, with one module or package for each."""
