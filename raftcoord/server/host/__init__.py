"""What the host provides: file descriptor, memory and storage limits, and file permissions."""
