"""The tasks of tests.bench.live."""
