"""The wire protocol: frames, messages, authentication, and a blocking and an asyncio transport."""
