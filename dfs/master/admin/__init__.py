"""Administrative requests, and the offline operations on the state of a master."""
