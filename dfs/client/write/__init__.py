"""The write path: allocate chunks, store them on their chunk servers, and commit the file on the masters."""
