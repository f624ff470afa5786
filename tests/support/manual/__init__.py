"""Reads the manual, runs its examples, and updates its reference tables."""
