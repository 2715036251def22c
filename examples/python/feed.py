"""A chat room as a feed. Writers never conflict, and a reader continues after the last post that it has handled."""

import itertools
from collections.abc import Iterator
from datetime import timedelta

import fulcrum
from fulcrum import partition

db = fulcrum.connect()
chat = db.create_keyspace("chat", exist_ok=True, codec=fulcrum.JSON)


def post(room: str, text: str) -> bytes:
    return chat.append(("posts", partition(room)), text, ttl=timedelta(days=30)).key


@db.transactional
def join(t: fulcrum.Transaction, room: str, user: str) -> None:
    """Announces a new member exactly once. The member and the post commit together."""
    if not t.get(chat, ("member", partition(user), room)):
        t.put(chat, ("member", partition(user), room), True)
        t.append(chat, ("posts", partition(room)), f"{user} has joined", ttl=timedelta(days=30))


def newest(room: str, count: int = 20) -> list[str]:
    return [row.value for row in chat.scan(("posts", partition(room)), reverse=True, limit=count)]


def unread(room: str, reader: str) -> Iterator[str]:
    """Yields the unread posts, and then waits for new ones. A reader that stops gets its last post again."""
    bookmark = ("bookmark", partition(reader), room)
    stored = chat.get(bookmark)
    for row in chat.follow(("posts", partition(room)), after=bytes.fromhex(stored.value) if stored else None):
        yield row.value
        chat.put(bookmark, row.key.hex())


if __name__ == "__main__":
    join("tea", "alice")
    post("tea", "hello")
    print(list(itertools.islice(unread("tea", "bob"), 2)), newest("tea", 1))
