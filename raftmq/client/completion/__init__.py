"""Decides when work is done, in the same way for producers, consumers and workers.

- A record is done once it is stored, or the program has taken its error (`failures`).
- A queue message is acknowledged only after the records of its handler are done (`handler_records`).
- An offset is committed only after all records of the client are done, and the client closes only then
  (`open_objects`). The same goes for the process (`process_exit`).
"""
