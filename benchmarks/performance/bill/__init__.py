"""The model bill of verified batches, beside plain loops on the SDKs."""
