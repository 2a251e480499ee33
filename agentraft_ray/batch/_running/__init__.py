"""The driver that starts a batch's rows and follows their runs."""
