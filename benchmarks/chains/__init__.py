"""The length sweep on a real model, which reads financial statements one line per step."""
