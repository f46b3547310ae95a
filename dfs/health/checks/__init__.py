"""The health checks: pure functions from an observation, or from facts about a machine, to findings."""
