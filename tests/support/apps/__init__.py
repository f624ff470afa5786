"""The handlers and applications that tests run."""
