"""Drives and reads queues on a real server, without a worker."""
