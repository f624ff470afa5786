"""Real servers for tests, and relays that stand in front of them."""
