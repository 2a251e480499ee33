"""The measurement of a verifier on labels, for the training gate and for audits."""
