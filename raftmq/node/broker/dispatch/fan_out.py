"""Fan-out: send one request to each of several leaders concurrently, and merge the responses.

    request ──> FanOut ──┬──> SubRequest ──> its leader ──┐
                         ├──> SubRequest ──> its leader ──┼──> merge ──> response
                         └──> SubRequest ──> its leader ──┘

- **Retries**: each request is routed independently. If a leader changes, only the request for that leader is resent.
- **Deadlines**: all requests share the call's deadline. None outlives the call.
- **Errors**: each request ends with a response or a RaftmqError, and ``merge`` sees both. Two rules cover all methods:
  either the response must be complete (``all_responses_or_raise``, with ``until=is_error``: the first error ends the
  call), or it reports errors partition by partition, and the call fails only if every request has failed
  (``partial_results``).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any, TypeVar

from raftmq.errors import Outcome, RaftmqError

Request = TypeVar("Request")
Response = TypeVar("Response")
Answers = Sequence[tuple[Request, Response | RaftmqError]]
"""Requests paired with their responses or errors, in request order."""


def never_stop(_answer: object) -> bool:
    """The default stop condition of a fan-out. It always returns False, so that every response is awaited."""
    return False


def is_error(answer: object) -> bool:
    return isinstance(answer, RaftmqError)


async def fan_out[Request, Response, Merged](
    requests: Sequence[Request],
    ask: Callable[[Request], Awaitable[Response]],
    merge: Callable[[Answers[Request, Response]], Merged],
    until: Callable[[Response | RaftmqError], bool] = never_stop,
) -> Merged:
    """Send all `requests` concurrently and merge the results.

    Once `until` is true for a result, the requests still in flight are cancelled, and ``merge`` gets those that have
    finished.
    """

    async def answer(request: Request) -> Response | RaftmqError:
        try:
            return await ask(request)
        except RaftmqError as error:
            return error

    if len(requests) == 1:
        return merge([(requests[0], await answer(requests[0]))])
    tasks = [asyncio.create_task(answer(request), name="fan-out") for request in requests]
    try:
        for answered in asyncio.as_completed(tasks):
            if until(await answered):
                break
    finally:
        if pending := [task for task in tasks if not task.done()]:
            for task in pending:
                task.cancel()
            await asyncio.wait(pending)
    return merge(
        [(request, task.result()) for request, task in zip(requests, tasks, strict=True) if not task.cancelled()]
    )


def successful_responses[Request, Response](answers: Answers[Request, Response]) -> list[Response]:
    """Return the responses, omitting the requests that failed."""
    return [answer for _, answer in answers if not isinstance(answer, RaftmqError)]


def all_responses_or_raise[Request, Response](answers: Answers[Request, Response]) -> list[Response]:
    """Return all responses, or raise the first error, because a partial sum would look complete."""
    responses: list[Response] = []
    for _, answer in answers:
        if isinstance(answer, RaftmqError):
            raise answer
        responses.append(answer)
    return responses


def partial_results[Request, Response](answers: Answers[Request, Response]) -> Answers[Request, Response]:
    """Return all results of a fan-out, including errors, or raise if every request failed.

    The raised error has the combined outcome of all requests, so that a caller that retries does not wrongly assume
    that nothing was applied.
    """
    errors = [answer for _, answer in answers if isinstance(answer, RaftmqError)]
    if errors and len(errors) == len(answers):
        error = next((error for error in errors if error.outcome is not Outcome.NOT_APPLIED), errors[0])
        if any(other.outcome is not error.outcome for other in errors):
            error.outcome = Outcome.UNKNOWN
        raise error
    return answers


MergeAnswers = Callable[[Answers[Any, Any]], Any]
