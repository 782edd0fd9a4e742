"""Tools that test raftmq's guarantees: the deterministic simulator, chaos experiments and history checkers."""
