"""With close=async: changes that are answered locally under directory delegations, and sent in ordered batches."""
