"""The agent's pure logic: state machines that turn events into effects, without I/O."""
