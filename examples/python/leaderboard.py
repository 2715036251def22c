"""A leaderboard with the best score of each player. Of two equal scores, the earlier one ranks higher."""

from datetime import UTC, datetime

import fulcrum
from fulcrum import Float, partition

db = fulcrum.connect()
scores = db.create_keyspace("scores", exist_ok=True, codec=fulcrum.JSON)


def rank_key(board: str, player: str, score: float, at: str) -> fulcrum.Key:
    """Keys sort upwards, so the score is negated. `Float` lets 10 and 9.5 sort by value."""
    return ("rank", partition(board), Float(-score), datetime.fromisoformat(at), player)


@db.transactional  # runs again after a conflict
def submit(t: fulcrum.Transaction, board: str, player: str, score: float) -> None:
    """Keeps the score if it is the player's best. Raises `InvalidError` for NaN."""
    best = t.get(scores, ("best", partition(board), player))
    if best and best.value["score"] >= score:
        return
    if best:
        t.delete(scores, rank_key(board, player, **best.value))

    at = datetime.now(UTC).isoformat()
    t.put(scores, rank_key(board, player, score, at), score)
    t.put(scores, ("best", partition(board), player), {"score": score, "at": at})


def top(board: str, count: int = 10) -> list[tuple[str, float]]:
    return [(row.parts[-1], row.value) for row in scores.scan(("rank", partition(board)), limit=count)]


def rank(board: str, player: str) -> int | None:
    """The first rank is 1. The count takes longer with each player ahead."""
    with db.snapshot(scores) as snapshot:  # both reads see one moment
        best = snapshot.get(scores, ("best", partition(board), player))
        if not best:
            return None
        return 1 + snapshot.count(scores, ("rank", partition(board)), end=rank_key(board, player, **best.value))


if __name__ == "__main__":
    for player, score in ("alice", 9.5), ("bob", 7), ("carol", 9.5), ("bob", 10), ("alice", 3):
        submit("darts", player, score)
    print(top("darts", 2), rank("darts", "carol"))
