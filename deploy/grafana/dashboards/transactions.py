"""The dashboard Transactions: how often transactions conflict, and where they wait."""

from .layout import dashboard, keyspaces
from .panels import graph
from .promql import KEYSPACE, NODES, ROUTERS, node, or_none, or_zero, quantile, rate, ratio, router, series

COMMITS = rate(router("transaction_attempts_count", KEYSPACE), "mode")
ATTEMPTS = rate(router("transaction_attempts_sum", KEYSPACE), "mode")
LOCK_WAIT = quantile(0.99, rate(node("lock_wait_seconds_bucket", KEYSPACE), "le"))
IDLE = "No transactions measured"


def coordinator(name):
    return series(f"fulcrum_coordinator_{name}")


FIRST_SCREEN = [
    graph(
        "Commits",
        "Committed transactions, each in the first keyspace that it used. Trade-offs shows their latency.",
        {"{{mode}}": COMMITS},
        "ops",
    ).no_value(IDLE),
    graph(
        "Attempts per commit",
        "Mean number of times that the function of a committed transaction ran. Conflicts raise it above 1.",
        {"{{mode}}": ratio(ATTEMPTS, COMMITS)},
        "short",
    )
    .axis_soft_min(1)
    .axis_soft_max(2)
    .no_value(IDLE),
    graph(
        "Aborted attempts by cause",
        "Client libraries retry after conflict, lock_timeout and read_invalidated. condition_failed is a final result. "
        "Covers all keyspaces.",
        {"{{cause}}": or_none(rate(coordinator("aborts_total"), "cause"), "cause", ROUTERS)},
        "ops",
    ).axis_soft_max(1),
    graph(
        "Phases and lock waits, p99",
        "prepare: the first votes. decide: a home group that votes last. resolve: after the response to the client. "
        "The phases cover all keyspaces. The lock wait is 0 if no request waited.",
        {
            "{{phase}}": quantile(0.99, rate(coordinator("phase_seconds_bucket"), "phase, le")),
            "lock wait": or_zero(LOCK_WAIT, NODES),
        },
        "s",
    ),
    graph(
        "Oldest transaction",
        "Longest time in doubt at a group, and longest time without a decision at a coordinator.",
        {
            "in doubt": f"max({node('transactions_in_doubt_oldest_seconds', KEYSPACE)})",
            "undecided": f"max({coordinator('undecided_oldest_seconds')})",
        },
        "s",
        limit=10,
        alerts=["TransactionInDoubt"],
    ).axis_soft_max(1),
    graph(
        "Locks and waiting requests",
        "Transactions in doubt keep their locks. Only groups with a primary count.",
        {
            "locked keys": f"sum({node('locked_keys', KEYSPACE)})",
            "waiting requests": f"sum({node('lock_waiters', KEYSPACE)})",
            "transactions in doubt": f"sum({node('transactions_in_doubt', KEYSPACE)})",
        },
        "short",
    )
    .axis_soft_max(1)
    .decimals(0),
]

DASHBOARD = dashboard("Transactions", "Commits, attempts, aborts and locks.", [keyspaces()], FIRST_SCREEN)
