"""The restore drill: sample data of every kind, and the backup methods of the documentation."""
