"""The blocking transport, which uses one thread per connection."""
