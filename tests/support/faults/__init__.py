"""Injects faults: kills, wrong clocks and malformed messages."""
