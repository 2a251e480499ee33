"""A temporary SQLite database, which moves to disk when it exceeds 2 MB."""

import sqlite3


def create_database(schema: str) -> sqlite3.Connection:
    """Return a new database with these tables. The caller must close it."""
    database = sqlite3.connect("")
    try:
        database.executescript(schema)
    except BaseException:
        database.close()
        raise
    return database
