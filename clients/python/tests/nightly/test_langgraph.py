"""The checkpointer, with LangGraph's conformance suite and with a graph."""

import asyncio
import operator
from typing import Annotated, TypedDict

import pytest
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import START, StateGraph
from langgraph.types import Command, Send, interrupt
from support import concurrently

from fulcrum.langgraph import Checkpointer

THREAD = {"configurable": {"thread_id": "t"}}


def test_the_conformance_suite_passes(fulcrum_db, fulcrum_keyspace):
    @checkpointer_test(name="Fulcrum")
    async def checkpointer():
        yield Checkpointer(fulcrum_db, fulcrum_keyspace.name)

    report = asyncio.run(validate(checkpointer))
    report.print_report()
    print("passed:", sum(result.tests_passed for result in report.results.values()))
    assert report.passed_all_base() and report.passed_all()


class State(TypedDict):
    steps: Annotated[list[str], operator.add]


def test_a_graph_resumes_elsewhere_and_forks(fulcrum_db, fulcrum_keyspace):
    def graph():
        builder = StateGraph(State)
        builder.add_sequence(
            [("draft", lambda _: {"steps": ["draft"]}), ("ask", lambda _: {"steps": [interrupt("?")]})]
        )
        return builder.add_edge(START, "draft").compile(Checkpointer(fulcrum_db, fulcrum_keyspace.name))

    thread = {"configurable": {"thread_id": "a/{b}"}}
    assert "__interrupt__" in graph().invoke({"steps": []}, thread)
    paused = graph().get_state(thread).config
    assert asyncio.run(graph().ainvoke(Command(resume="yes"), thread)) == {"steps": ["draft", "yes"]}
    finished = graph().get_state(thread).config

    fork = graph().update_state(paused, {"steps": ["no"]}, as_node="ask")
    assert [graph().get_state(one).values["steps"] for one in (finished, fork)] == [["draft", "yes"], ["draft", "no"]]
    assert len(list(graph().get_state_history(thread))) == 5

    graph().checkpointer.delete_thread("a/{b}")
    assert fulcrum_keyspace.count() == 0


def chat(db, keyspace, state=State):
    builder = StateGraph(state).add_node("reply", lambda _: {"steps": ["reply"]})
    return builder.add_edge(START, "reply").compile(Checkpointer(db, keyspace.name))


def test_a_task_can_send_any_number_of_items(fulcrum_db, fulcrum_keyspace):
    builder = StateGraph(State).add_node("work", lambda _: None)
    builder.add_conditional_edges(START, lambda _: [Send("work", "x" * 1000)] * 1100)
    graph = builder.compile(Checkpointer(fulcrum_db, fulcrum_keyspace.name), interrupt_before=["work"])
    graph.invoke({"steps": []}, THREAD)
    assert len(graph.get_state(THREAD).next) == 1100


def test_pruning_leaves_one_copy_of_a_large_conversation(fulcrum_db, fulcrum_keyspace):
    graph = chat(fulcrum_db, fulcrum_keyspace)
    message = "x" * 1_100_000
    for _ in range(2):
        graph.invoke({"steps": [message]}, THREAD)

    graph.checkpointer.prune(["t"])
    assert [state.values["steps"] for state in graph.get_state_history(THREAD)] == [[message, "reply"] * 2]
    assert sum(len(row.value) for row in fulcrum_keyspace.scan()) < 2_210_000
    graph.checkpointer.prune(["t"], strategy="delete")
    assert fulcrum_keyspace.count() == 0


@pytest.mark.parametrize("has_own_state", [None, True])
def test_pruning_deletes_only_the_finished_calls_of_a_subgraph(fulcrum_db, fulcrum_keyspace, has_own_state):
    drafts = []
    steps = [("draft", drafts.append), ("ask", lambda _: {"steps": [interrupt("?")]})]
    inner = StateGraph(State).add_sequence(steps).add_edge(START, "draft").compile(has_own_state)
    builder = StateGraph(State).add_node("agent", lambda _: {"steps": inner.invoke({"steps": []})["steps"][-1:]})
    graph = builder.add_edge(START, "agent").compile(Checkpointer(fulcrum_db, fulcrum_keyspace.name))

    counts = set()
    for _ in range(3):
        for message in ({"steps": []}, Command(resume="yes")):
            graph.invoke(message, THREAD)
            graph.checkpointer.prune(["t"])
        counts.add(fulcrum_keyspace.count())
    assert len(counts) == 1
    assert [len(draft["steps"]) for draft in drafts] == ([0, 1, 2] if has_own_state else [0, 0, 0])


class DeltaState(TypedDict):
    steps: Annotated[list[str], DeltaChannel(lambda steps, writes: sum(writes, steps), snapshot_frequency=7)]


@pytest.mark.parametrize("durability", ["async", "exit"])
@pytest.mark.parametrize("state", [State, DeltaState])
def test_pruning_keeps_the_state_of_a_running_thread(fulcrum_db, fulcrum_keyspace, state, durability):
    graph = chat(fulcrum_db, fulcrum_keyspace, state)
    calls = [
        lambda: graph.invoke({"steps": ["ask"]}, THREAD, durability=durability),
        lambda: [graph.checkpointer.prune(["t"]) for _ in range(3)],
    ]
    for turn in range(1, 9):
        concurrently(lambda call: call(), calls)
        graph.update_state(THREAD, {"steps": ["edit"]})
        graph.checkpointer.prune(["t"])
        assert graph.get_state(THREAD).values["steps"] == ["ask", "reply", "edit"] * turn
    assert len(list(graph.get_state_history(THREAD))) < 12


@pytest.mark.parametrize("durability", ["async", "exit"])
def test_pruning_keeps_a_list_that_was_a_delta_channel(fulcrum_db, fulcrum_keyspace, durability):
    chat(fulcrum_db, fulcrum_keyspace, DeltaState).invoke({"steps": ["ask"]}, THREAD, durability=durability)
    builder = StateGraph(State).add_node("idle", lambda _: None).add_edge(START, "idle")
    graph = builder.compile(Checkpointer(fulcrum_db, fulcrum_keyspace.name))
    for _ in range(2):
        graph.invoke({}, THREAD, durability=durability)
        graph.checkpointer.prune(["t"])
        assert graph.get_state(THREAD).values["steps"] == ["ask", "reply"]

    graph.invoke({"steps": ["again"]}, THREAD, durability=durability)
    graph.checkpointer.prune(["t"])
    assert [state.values["steps"] for state in graph.get_state_history(THREAD)] == [["ask", "reply", "again"]]
