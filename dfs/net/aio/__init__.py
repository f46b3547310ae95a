"""The asyncio transport, which multiplexes calls over one connection."""
