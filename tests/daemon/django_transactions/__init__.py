"""Enqueueing inside Django's transactions, in real projects and databases."""
