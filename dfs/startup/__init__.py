"""What a server checks and adjusts on its machine before it starts."""
