"""Object stores: an S3 bucket or a directory, behind one interface.

``interface``  the `ObjectStore` protocol and its errors
``s3``         a bucket that speaks S3's protocol, through obstore (the ``s3`` extra)
``directory``  a directory, with the same guarantees
``retrying``   waits for a store that is unavailable
``options``    the endpoint, credentials and timeouts of a store
``opening``    opens a store from a URL, and checks that it can be used

The simulator's store, with its faults, is ``raftmq.testing.sim.world.object_store``.
"""
