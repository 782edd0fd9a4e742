"""The controller forms the cluster, tracks which nodes are alive, and decides where replicas and leaders belong.

README.md lists the modules, and explains the rules and safety arguments.
"""
