"""Drives rollouts through a blocking `Client`, whose agent may be any member, also one of Serf (docs/rollouts.md).

The decisions are those of `serfmp.rollout`. This module sends its queries and waits for their answers. It sends one
query after another: a Serf agent can give two at once the same Lamport time, and then drops the responses to one.
"""

from __future__ import annotations

import dataclasses
import re
import secrets
import time
from collections.abc import Callable, Collection, Sequence
from typing import TYPE_CHECKING, TypeVar

from serfmp.client.calls import as_list
from serfmp.client.errors import ClientError
from serfmp.errors import UserError
from serfmp.rollout import planning, procedures
from serfmp.rollout.messages import ID_PATTERN, QUERY, QUERY_TIME, TAG, RolloutPlan, unpack_plan
from serfmp.rollout.planning import RolloutOptions
from serfmp.rollout.progress import RolloutOutcome, RolloutProgress, RolloutReport, RolloutSummary
from serfmp.rollout.steps import TICK, Procedure, RolloutDriver, RolloutQuery
from serfmp.services.instances import ServiceState, read_instances

if TYPE_CHECKING:
    from serfmp.client.blocking_client import Client, Query

T = TypeVar("T")


class _ClientHost:
    """The `DriverHost` of one `run` or `resume`."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.token = secrets.randbits(63)
        self.is_interrupted = False

    def wall_time(self) -> float:
        return time.time()

    def find_trouble(self, node: str) -> str:
        member = next((member for member in self._client.members() if member.name == node), None)
        if member is None or member.status != "alive":
            return f"its status is {member.status if member else 'unknown'}"
        instances = read_instances(node, member.address, member.status, member.tags)
        return "; ".join(f"{one.service} is {one.state}" for one in instances if one.state is not ServiceState.PASSING)


class Rollouts:
    """The rollouts of a cluster. Wrong arguments and unknown IDs raise `UserError`, the connection `ClientError`.

    `on_progress` gets a report several times a second during `run` and `resume`. `on_warning` gets texts about nodes
    that cannot take part fully, or do not respond.
    """

    def __init__(
        self,
        client: Client,
        *,
        on_progress: Callable[[RolloutReport], None] | None = None,
        on_warning: Callable[[str], None] = lambda _text: None,
    ) -> None:
        if client.is_async:
            raise TypeError("Rollouts needs a blocking Client; with asyncio, run it in asyncio.to_thread")
        self._client = client
        self._on_progress = on_progress
        self._on_warning = on_warning
        self._host = _ClientHost(client)
        self._requests: list[Query] = []
        """The queries of `QUERY` whose timeout may not have passed."""

    def plan(self, name: str, payload: bytes | str = b"", options: RolloutOptions | None = None) -> RolloutPlan:
        """Return the plan of a new rollout of the handler for `query:NAME`. Nothing is sent to other nodes."""
        members, origin = self._client.members(), self._client.stats()["agent"]["name"]
        options = options or RolloutOptions()
        payload = payload.encode(errors="surrogateescape") if isinstance(payload, str) else bytes(payload)
        plan = planning.make_plan(secrets.token_hex(4), name, payload, options, members, origin, time.time())
        for text in planning.find_warnings(plan):
            self._on_warning(text)
        return plan

    def run(self, plan: RolloutPlan) -> RolloutReport:
        """Carry out a new plan until it is complete or stops. A lost connection gives the outcome `interrupted`."""
        progress = RolloutProgress(plan)
        return self._follow(progress, procedures.begin(progress, self._host))

    def resume(self, rollout: str, skip: Sequence[str] = ()) -> RolloutReport:
        """Continue the rollout with this ID, like `run`. The targets in `skip` are not started, and do not count."""
        packed = self._find(rollout)
        plan, skip = unpack_plan(packed), as_list(skip)
        planning.require_known("skip", skip, [*plan.targets, *plan.left_out], f"target of rollout {rollout}")
        progress = RolloutProgress(plan, skip)
        return self._follow(progress, procedures.resume(progress, packed, self._host))

    def interrupt(self) -> None:
        """Let `run` or `resume` start no further node, and return when the running ones have finished.

        A signal handler, `on_progress` or another thread may call this.
        """
        self._host.is_interrupted = True

    def show(self, rollout: str) -> RolloutReport:
        """Return the state of the rollout with this ID."""
        progress = RolloutProgress(unpack_plan(self._find(rollout)))
        self._drive(procedures.refresh(progress, progress.plan.participants))
        return self._with_newcomers(progress.report())

    def output(self, rollout: str, node: str) -> bytes:
        """Return the end of a node's output in a rollout. Of a node without `orchestration`, only the last line."""
        progress = RolloutProgress(unpack_plan(self._find(rollout)))
        planning.require_known("output", [node], progress.plan.targets, f"target of rollout {rollout}")
        return self._drive(procedures.read_output(progress, node))

    def abort(self, rollout: str) -> RolloutReport:
        """End a rollout: running nodes finish, and no others start. `problems` names nodes that have not confirmed."""
        progress = RolloutProgress(unpack_plan(self._find(rollout)))
        self._drive(procedures.end(progress))
        return progress.report()

    def list(self) -> tuple[RolloutSummary, ...]:
        """Return the rollouts that living members remember, the oldest first."""
        summaries, problems = self._drive(procedures.list_all(self._tagged_members()))
        for text in problems:
            self._on_warning(text)
        return tuple(summaries)

    def settle(self) -> None:
        """Wait until the agent has ended the requests to nodes, for some seconds at most.

        Call this before the connection to a Serf agent is closed: Serf logs an error for each query that outlives it.
        """
        until = time.monotonic() + QUERY_TIME + 1
        for answers in self._requests:
            while answers.next_answer(max(0.0, until - time.monotonic())) is not None:
                pass

    def _tagged_members(self) -> Collection[str]:
        members = planning.tagged_members(self._client.members())
        if not members:
            raise UserError(
                "No living member keeps records of rollouts: start agents with -orchestration, "
                "or with the setting orchestration = true"
            )
        return members

    def _find(self, rollout: str) -> bytes:
        if not re.match(ID_PATTERN, rollout):
            raise UserError(f"Invalid ID '{rollout}': it has 8 hexadecimal digits; serfmp rollout -list shows all")
        return self._drive(procedures.find(rollout, self._tagged_members()))

    def _with_newcomers(self, report: RolloutReport) -> RolloutReport:
        return dataclasses.replace(report, newcomers=planning.find_newcomers(report.plan, self._client.members()))

    def _follow(self, progress: RolloutProgress, procedure: Procedure[None]) -> RolloutReport:
        def publish() -> None:
            if self._on_progress is not None:
                self._on_progress(progress.report())

        try:
            self._drive(procedure, publish)
            return self._with_newcomers(progress.report())
        except ClientError as error:
            progress.outcome = RolloutOutcome.INTERRUPTED
            progress.problems.append(f"cannot go on through this agent: {error}; nodes that are starting or busy go on")
            return progress.report()
        finally:
            self._host = _ClientHost(self._client)

    def _drive(self, procedure: Procedure[T], after_poll: Callable[[], None] = lambda: None) -> T:
        driver = RolloutDriver(procedure)
        running: dict[Query, RolloutQuery] = {}
        try:
            while True:
                for query in driver.poll(time.monotonic()):
                    running[self._send(query)] = query
                after_poll()
                if driver.is_done:
                    return driver.result
                self._client.wait_any(running, TICK)
                for answers, query in tuple(running.items()):
                    while (answer := answers.take()) is not None:
                        if answer.kind != "ack":
                            query.on_answer(answer.node, answer.payload, answer.kind == "failure")
                    if answers.done:
                        del running[answers]
        finally:
            self._requests = [answers for answers in self._requests if answers.sequence in self._client.subscriptions]
            for answers, query in running.items():
                if query.name == QUERY:
                    self._requests.append(answers)
                else:
                    answers.close()

    def _send(self, query: RolloutQuery) -> Query:
        is_request = query.name == QUERY
        return self._client.query(
            query.name,
            query.payload,
            nodes=query.nodes,
            tags={TAG: "."} if is_request else None,
            timeout_s=query.timeout,
            failures=not is_request,
        )
