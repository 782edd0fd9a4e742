"""Queue links, which carry the small publishes, deliveries and acknowledgements between a node and its queues' leaders.

A node has one link to each leader, itself included. What all queues have for that leader in one pass of the event loop
is one message, and so are the answers. No request has a task or a timer.

A link has no retries and does not wait. Whatever it declines or loses is repeated as an ordinary call, which waits for
leaders and memory, and explains its errors. That is safe: appends have sequence numbers, an acknowledgement may be
repeated, and leases are numbered (``queues.subscription``).

client          the links of this node, and the requests that wait on them
feed            one worker's messages, which are pushed while they are few, and otherwise fetched
server          the leader's end of a link
lingering_acks  lets acknowledgements wait at the leader for another entry
frames          collects the messages of one pass, and connects a node to itself
"""
