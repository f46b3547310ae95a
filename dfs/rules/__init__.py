"""The rules and small calculations that clients and servers share. Nothing here uses the disk or the network."""
