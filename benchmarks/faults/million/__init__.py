"""A run of a million dependent steps that must stay correct although workers and verifiers err."""
