"""Support for the backup records of earlier releases."""
