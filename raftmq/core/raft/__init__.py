"""Consensus for one group of replicas: Raft, as a library without IO.

This package does no I/O, reads no clock, starts no thread and has no random generator of its own. The caller, which is
called the *host*, passes in the time (monotonic milliseconds) and the randomness, and gets the work to do as return
values. A whole cluster can therefore run in one process from one seed, and every rule of the paper has a test.

    Messages, time, proposals                         Ready: entries to write, messages to send,
              |                                              what is committed, reads that are confirmed
              v                                                        ^
    +-- RaftNode (node.py) --------------------------------------------|------------------------------+
    |     checks each message, and changes roles                       |                              |
    |                                                                Core (replica_state.py): term,   |
    |     follower.py    voting.py      leader.py    <-- roles -->   vote, log terms, commit, members |
    |                                       |                          |                              |
    |                                   progress.py                  log_terms.py   membership.py     |
    +-------------------------------------------------------------------------------------------------+

**The host stores the log.** The core knows only the *term* of each entry, stored as a few runs of equal terms. It
passes new entries to the host once, in a Ready, and later issues orders such as "send entries 17 to 40 to this member",
which the host fills from its cache or disk. The core therefore never waits for a read, and its cost does not depend on
the size of an entry.

**There are two kinds of messages.** ``Ready.send_now`` may be sent while the disk write is in progress.
``Ready.send_after_persist`` holds votes and acknowledgements, which depend on state that must be durable first. A
leader's appends are of the first kind: its own disk is one voter among others, and counts once the host calls
``on_persisted``.

**The host's contract** is in ``node.py``. In short: take Readies in order, write each one atomically, send the messages
that depend on it only when it is durable, report each write to ``on_persisted`` once, apply committed entries, and
never continue after a failed write.

**Differences from the paper** and rejected alternatives are in the README beside this file, with the checklist that the
tests follow.
"""
