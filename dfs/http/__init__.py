"""The HTTP server of the gateways: uvicorn, with limits and with handlers that may block."""
