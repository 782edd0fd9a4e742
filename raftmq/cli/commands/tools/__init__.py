"""The commands that describe raftmq itself."""
