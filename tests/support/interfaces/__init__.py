"""Reads what people and monitoring see: pages, terminals and metrics."""
