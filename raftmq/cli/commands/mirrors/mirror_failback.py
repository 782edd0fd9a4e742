"""``raftmq mirror failback``: turn the topics of an old cluster into mirrors of their promoted copies."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Annotated

import typer

from raftmq.cli import output
from raftmq.cli.command_runner import Target, Work, YesOption, client_command, confirm, run
from raftmq.cli.commands.mirrors.mirror_options import ExcludeOption, RaftmqSourceOptions, TopicsArgument
from raftmq.cli.exit_codes import CommandError
from raftmq.cli.saved_records import BINDINGS, DIVERGED, REMOVED, FileArchive
from raftmq.mirror.failback import Failback, FailbackPlan, FailbackTopicPair, PreparedTopic
from raftmq.mirror.runner import MirrorOptions
from raftmq.mirror.source import MirrorError

CONTENTS = {
    DIVERGED: ("record", "that the new cluster never had"),
    REMOVED: ("record", "that the new cluster has already removed"),
    BINDINGS: ("binding", "that the new cluster lacks, and that the mirror may therefore remove here"),
}


@client_command
def failback(
    target: Target,
    topics: TopicsArgument,
    source: RaftmqSourceOptions,
    exclude: ExcludeOption = None,
    save_to: Annotated[
        Path,
        typer.Option(
            metavar="DIR",
            exists=True,
            file_okay=False,
            writable=True,
            help="Where to create the directory of saved records.",
        ),
    ] = Path(),
    dry_run: Annotated[
        bool, typer.Option("--dry-run", help="List the topics that would be failed back without changing anything.")
    ] = False,
    yes: YesOption = False,
) -> Work:
    """Turn topics of this cluster into read-only mirrors of their promoted copies in --from-raftmq.

    Afterwards, 'raftmq mirror run' continues where both clusters agree. Records that only this cluster has are saved to
    files. A topic that has diverged is then emptied, and is copied again in full. Bindings, queue groups and ACLs are
    kept.

    The command asks for confirmation before it makes topics read-only, and again before it empties any, unless --yes is
    given. If it is interrupted, run it again.
    """
    options = source.to_source_options()
    archive = FileArchive(save_to)
    planned = list[FailbackTopicPair]()
    prepared = list[PreparedTopic]()

    @asynccontextmanager
    async def connect_failback() -> AsyncIterator[Failback]:
        try:
            async with target.client() as client, options.connect(output.print_notice) as new:
                yield Failback(new, client, archive)
        except MirrorError as error:
            raise CommandError(str(error), hint=error.hint) from None

    async def plan() -> None:
        async with connect_failback() as work:
            planned.extend(_show_plan(await work.plan(MirrorOptions(topics, exclude or ()).is_topic_selected)))

    async def prepare() -> None:
        async with connect_failback() as work:
            try:
                prepared.extend(await work.prepare(planned))
            except OSError as error:
                hint = (
                    "nothing was deleted, and the topics stay read-only: run the command again with another --save-to"
                )
                raise CommandError(f"the records cannot be saved: {error}", hint=hint) from None
        for saved in archive.files:
            noun, which = CONTENTS[saved.path.name]
            output.print_text(f"{saved.topic}: saved {output.format_count(saved.count, noun)} {which}:")
            print(f"  {saved.path}", flush=True)  # unwrapped, so that it can be copied
        for topic in prepared:
            if topic.full_copy_reason:
                output.print_text(
                    f"{topic.descent.old.name}: must be emptied and copied in full, because {topic.full_copy_reason}"
                )

    async def finish() -> None:
        if dry_run:
            return
        async with connect_failback() as work:
            for topic in prepared:
                await work.finish(topic)
                effect = "was emptied" if topic.full_copy_reason else "keeps its records"
                output.print_text(f"{topic.descent.old.name}: {effect}, and is now a mirror")
        output.print_text("Start 'raftmq mirror run' with the same topics and clusters to copy the rest.")

    run(plan)
    if planned and not dry_run:
        if not yes:
            confirm(f"Make {output.format_count(len(planned), 'topic')} read-only in this cluster?")
        run(prepare)
        if (emptied := sum(bool(topic.full_copy_reason) for topic in prepared)) and not yes:
            confirm(f"Delete the records of {output.format_count(emptied, 'topic')} in this cluster?")
    return finish()


def _show_plan(plan: FailbackPlan) -> list[FailbackTopicPair]:
    """Print the plan, and return the topics to fail back. Raises CommandError if any is refused, or none matches."""
    for name in plan.only_old:
        output.print_text(f"{name}: exists only in this cluster, and stays as it is")
    for name in plan.finished:
        output.print_text(f"{name}: is already a mirror of the new cluster")
    for descent in plan.topics:
        output.print_text(f"{descent.old.name}: can be failed back")
    for name, reason in plan.refused.items():
        output.print_text(f"{name}: cannot be failed back, because {reason}")
    if plan.refused:
        raise CommandError(
            f"nothing was changed: {output.format_count(len(plan.refused), 'topic')} cannot be failed back",
            hint="leave a topic out with --exclude; to mirror it anyway, save its records and delete it here",
        )
    if not (plan.topics or plan.finished):
        raise CommandError("no topic that matches exists in both clusters")
    return plan.topics
