"""Tiered storage: moves old log entries to an object store, and reads them back.

``layout``          the keys of the objects (no I/O)
``segment_object``  the bytes of the objects (no I/O)
``bucket``          writes segments to the store, and reads and caches their blocks
``uploader``        decides what the partitions that this node leads upload, and what leaves the disks
``ownership``       checks that the replicas share the bucket, and that no clone of the cluster does
``sweeper``         deletes the objects that are no longer needed
``auditor``         looks for objects that are missing or damaged
``losses``          remembers those that were found
``service``         puts these together for one process

``core.records.manifest`` has the replicated state, and the rules that keep every record in at least one place.
"""
