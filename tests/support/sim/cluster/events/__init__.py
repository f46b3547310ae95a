"""The events of generated histories. Each is a coroutine with a weight, which may run for many seconds."""
