"""The index of each field of a `storage.Record`, as in `record[TOPIC]`. To use three or more fields, unpack the record.

A record is a plain tuple, because a NamedTuple takes four times as long to create.
"""

from typing import Final

OFFSET: Final = 0
FLAGS: Final = 1
COMMIT_MS: Final = 2
TOPIC: Final = 3
PROPERTIES: Final = 4
PAYLOAD: Final = 5
