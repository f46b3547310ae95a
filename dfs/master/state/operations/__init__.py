"""How operations are declared, and the properties that a declaration can give them."""
