"""Code that only serves clusters at older feature levels."""
