"""The accuracy and speed of verifiers."""
