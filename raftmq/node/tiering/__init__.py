"""Tiered storage: moves old log entries to an object store, and reads them back.

``bucket``    writes segments to the store, and reads and caches their blocks
``uploader``  decides what the partitions that this node leads upload, and what leaves the disks

``core.partition.manifest`` has the replicated state, and the rules that keep every record in at least one place.
"""
