"""File content: extent lists, their pages, and the chunk map."""
