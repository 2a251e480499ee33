"""A verified pipeline that audits real files: extract, cross-check, draft, review and publish."""
