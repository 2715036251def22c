"""The checkpointer, with LangGraph's conformance suite and with a graph."""

import asyncio
import operator
from typing import Annotated, TypedDict

from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.graph import START, StateGraph
from langgraph.types import Command, interrupt

from fulcrum.langgraph import Checkpointer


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
