"""Runs the example of docs/search-applications.md, then more of RedisVL with its model.

Usage: semantic_cache.py PAGE PORT
"""

import contextlib
import io
import sys
from pathlib import Path
from typing import Any

from redisvl.extensions.cache.llm import SemanticCache
from redisvl.query.filter import Tag
from redisvl.utils.vectorize import BaseVectorizer

EXAMPLE_URL = "redis://127.0.0.1:7000"
PROMPTS = [
    ("The cat sleeps on the warm windowsill", "cat", "animals"),
    ("Dogs love to fetch sticks in the park", "dog", "animals"),
    ("The central bank raised interest rates", "bank", "finance"),
    ("Boil the spaghetti in salted water", "pasta", "food & drink"),
]


def expect(found: object, wanted: object) -> None:
    assert found == wanted, f"{found!r} instead of {wanted!r}"


def run_example(page: Path, url: str) -> dict[str, Any]:
    """Runs the page's Python code with another address, and returns its variables."""
    code = page.read_text(encoding="utf-8").split("```python\n")[1].split("```")[0]
    expect(code.count(EXAMPLE_URL), 1)
    variables: dict[str, Any] = {}
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        exec(code.replace(EXAMPLE_URL, url), variables)
    expect(printed.getvalue(), "Paris\n")
    return variables


def rank_filter_and_delete(vectorizer: BaseVectorizer, url: str) -> None:
    def connect() -> SemanticCache:
        fields = [{"name": "topic", "type": "tag"}]
        return SemanticCache("topics", distance_threshold=2, vectorizer=vectorizer, filterable_fields=fields, redis_url=url)

    writer = connect()
    keys = {answer: writer.store(prompt, answer, filters={"topic": topic}) for prompt, answer, topic in PROMPTS}
    # It finds the index there, and compares its schema with FT.INFO.
    reader = connect()

    def nearest(prompt: str, count: int, **options: Any) -> list[str]:
        return [hit["response"] for hit in reader.check(prompt, num_results=count, **options)]

    kitten = "a kitten taking a nap"
    expect(nearest(kitten, 1), ["cat"])
    expect(nearest("monetary policy and inflation", 1), ["bank"])
    expect(nearest("how to cook noodles", 1), ["pasta"])
    expect(nearest(kitten, 4, distance_threshold=0.7), ["cat"])
    expect(nearest(kitten, 4, filter_expression=Tag("topic") == "animals"), ["cat", "dog"])
    expect(nearest(kitten, 4, filter_expression=Tag("topic") == "food & drink"), ["pasta"])
    writer.drop(keys=[keys["cat"]])
    expect(sorted(nearest(kitten, 4)), ["bank", "dog", "pasta"])


def main() -> None:
    url = f"redis://127.0.0.1:{sys.argv[2]}"
    example = run_example(Path(sys.argv[1]), url)
    expect(example["cache"].check("What is the capital city of Spain?"), [])
    rank_filter_and_delete(example["vectorizer"], url)


if __name__ == "__main__":
    main()
