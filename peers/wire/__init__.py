"""The wire format: headers, layouts, encoding and assembly. No I/O; patterns and modes define the message kinds."""
