"""The commands of the command line, in one package for each subject."""
