"""Starts and watches daemons, workers and the systems that they run on."""
