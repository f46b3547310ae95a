"""The comparison of two directory trees."""
