"""Runs single parts of chronosd in the test's process, without a server."""
