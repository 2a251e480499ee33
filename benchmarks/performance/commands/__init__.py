"""The latency of approvals and cancellations among many live runs."""
