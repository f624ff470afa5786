"""Handlers that use SQLAlchemy, on SQLite and on PostgreSQL."""
