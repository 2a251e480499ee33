"""The fleet: the model servers of a deployment on Ray Serve, and its deployed verifiers."""
