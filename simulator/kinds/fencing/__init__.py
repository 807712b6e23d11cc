"""The workloads and checks of fencing, which the client provides for locks and grouped claims."""
