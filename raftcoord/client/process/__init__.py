"""The client's place in its process: threads, greenlets, forks, event loops and logging."""
