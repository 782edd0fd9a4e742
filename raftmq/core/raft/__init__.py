"""Consensus for one group of replicas: Raft, as a library without IO.

Nothing in this package reads a clock, opens a file, sends a byte, starts a thread or draws a random number of
its own. Time is an argument (monotonic milliseconds), randomness is an argument, and what is to be done comes out
as values. So a whole cluster runs in one process from one seed, and every rule of the paper is a test.

    messages, time, proposals                         Ready: entries to write, messages to send,
              |                                              what is committed, reads that are confirmed
              v                                                        ^
    +-- RaftNode (node.py) --------------------------------------------|------------------------------+
    |     checks each message, and changes roles                       |                              |
    |                                                                Core (core.py): term, vote,      |
    |     follower.py    voting.py      leader.py    <-- roles -->   log terms, commit, configuration |
    |                                       |                          |                              |
    |                                   progress.py                  log_terms.py   membership.py     |
    +-------------------------------------------------------------------------------------------------+

**The log is not here.** The core knows the *term* of every entry, as a few runs, and nothing else of it. It hands
new entries through once, in a Ready, and later orders "send 17 to 40 to this member"; the host fills the order
from its cache or disk. The core therefore never waits for a read, and costs the same whatever an entry weighs.

**Two kinds of messages.** ``Ready.send_now`` may leave while the disk is busy; ``Ready.send_after_persist`` speaks
for something (a vote, an acknowledgement) that must be durable first. A leader's appends are of the first kind:
its own disk is one voter among others, and counts when ``persisted`` says so.

**The caller's contract** is in ``node.py``. In short: take Readies in order, write each one atomically, send what
waited for it only when it is durable, hand its mark back once, apply what is committed, and never go on after a
failed write.

**Departures from the paper**, and what was tried and dropped, are in the README beside this file, with the
checklist that the tests follow.
"""
