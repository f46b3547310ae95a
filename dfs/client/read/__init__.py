"""The read path: from extents to verified bytes."""
