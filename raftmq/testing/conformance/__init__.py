"""The conformance suite for client libraries: chaos experiments that run one program. See docs/build/conformance.md."""
