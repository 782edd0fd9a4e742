"""The conformance suite for client libraries: chaos experiments that run one small program. See README.md."""
