"""A sales database, questions about it, and a scripted model that sometimes answers wrongly."""

import json
import re
import sqlite3
import string
import threading
from collections import Counter
from random import Random
from typing import Any, NamedTuple

from agentraft_ray.testing.model_server import ProviderRequest, Reply

_CITIES = ["Lyon", "Graz", "Porto", "Gent", "Turku", "Brno"]
_YEARS = [2021, 2022, 2023, 2024]
_SALES = 2_000
_CHARS_PER_TOKEN = 4


class Question(NamedTuple):
    """A task, and the report that answers it correctly."""

    number: int
    text: str
    report: str


class Warehouse:
    """A SQLite database in memory, with two shops in each city."""

    def __init__(self) -> None:
        random = Random(1)
        shops = list(enumerate(_CITIES * 2))
        sales = [
            (random.randrange(len(shops)), random.choice(_YEARS), random.randint(5, 900))
            for _ in range(_SALES)
        ]
        self._lock = threading.Lock()
        self._database = sqlite3.connect(":memory:", check_same_thread=False)
        self._database.execute("CREATE TABLE shops (shop INTEGER, city TEXT)")
        self._database.execute("CREATE TABLE sales (shop INTEGER, year INTEGER, amount INTEGER)")
        self._database.executemany("INSERT INTO shops VALUES (?, ?)", shops)
        self._database.executemany("INSERT INTO sales VALUES (?, ?, ?)", sales)
        self._totals = Counter[tuple[str, int]]()
        for shop, year, amount in sales:
            self._totals[shops[shop][1], year] += amount

    def query(self, sql: str) -> list[list[Any]]:
        """Return the rows of a query."""
        with self._lock:
            return [list(row) for row in self._database.execute(sql)]

    def questions(self, count: int) -> list[Question]:
        """Return questions about the sales of one city in one year."""
        random = Random(2)
        subjects = [(random.choice(_CITIES), random.choice(_YEARS)) for _ in range(count)]
        return [
            Question(
                number,
                f"{number}. What did we sell in {city} in {year}?",
                f"The total is {self._totals[city, year]}. [number]",
            )
            for number, (city, year) in enumerate(subjects)
        ]

    def close(self) -> None:
        """Close the database."""
        self._database.close()


class ScriptedModel:
    """A model that errs at a fixed rate, with or without a hint.

    The nth call of a node for a question has the same draw in every variant.

    Attributes:
        tokens: The tokens of all calls, by the number of the question.
        errors: The wrong replies, by the number of the question.
    """

    def __init__(self, error_rate: float, seed: int) -> None:
        self.tokens = Counter[int]()
        self.errors = Counter[int]()
        self._error_rate = error_rate
        self._seed = seed
        self._calls = Counter[tuple[int, str]]()

    def __call__(self, request: ProviderRequest) -> Reply:
        """Return the reply to the request of a node."""
        role = request.system.partition(":")[0]
        messages = request.body["messages"]
        given, _ = json.JSONDecoder().raw_decode(messages[1]["content"])  # A hint may follow.
        match = re.match(r"(\d+)\. .* in (\w+) in (\d+)", given["question"])
        assert match is not None
        number = int(match[1])
        self._calls[number, role] += 1
        random = Random(f"{self._seed} {number} {role} {self._calls[number, role]}")
        right, *wrong = _list_replies(role, given, match[2], int(match[3]), random)
        is_wrong = random.random() < self._error_rate
        text = random.choice(wrong) if is_wrong else right
        tokens = len(json.dumps(messages)) // _CHARS_PER_TOKEN, len(text) // _CHARS_PER_TOKEN
        self.errors[number] += is_wrong
        self.tokens[number] += sum(tokens)
        return Reply(text=text, tokens=tokens)


def _list_replies(role: str, given: Any, city: str, year: int, random: Random) -> list[str]:
    """Return the right reply to the given facts, and then the wrong replies."""
    typo = random.choice(string.ascii_lowercase)
    if role == "intent":
        other = random.choice([name for name in _CITIES if name != city])
        # No check notices the wrong function.
        intents = [(city, "SUM"), (other, "SUM"), (other, "SUM"), (city, "MAX")]
        return [json.dumps({"city": name, "year": year, "function": how}) for name, how in intents]
    if role == "tables":
        return ["sales, shops", f"sales, stores_{typo}"]
    if role == "sql":
        intent = given["intent"]
        shops = "shops" if "shops" in given["schema"] else "stores"
        unfiltered = (
            f"SELECT {intent['function']}(amount) FROM sales JOIN {shops} USING (shop) "  # noqa: S608
            f"WHERE year = {intent['year']}"
        )
        sql = f"{unfiltered} AND city = '{intent['city']}'"
        misspelled = sql.replace("amount", f"amount_{typo}")
        # No check notices the wrong comparison.
        return [sql, misspelled, misspelled, unfiltered, sql.replace("year =", "year <>")]
    if role == "chart":
        return ["Chart: number", f"I would choose form {typo}."]
    total = (given["rows"][0][0] if given["rows"] else 0) or 0
    return [f"The total is {total}.", f"The total is {total + random.randint(1, 99)}."]
