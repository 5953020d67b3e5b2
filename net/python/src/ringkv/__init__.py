"""Client for RingKV, a sharded, replicated, strongly consistent key-value store. Start with `Client`.

The modules, from the user to the socket:

    _client      Client and Pipeline
    _commands    checks arguments, and converts answers to results
    _programs    requests that need Redis commands, such as those for Redis databases
    _transaction conditions, and transactions over several shards
    _blocking    commands that wait, such as BLPOP
    _lock        Lock, and its renewals
    _watch       Watch, and its requests in progress
    _changes     what a watch asks the shards next, and its position
    _listing     the pages of a scan, and their merge
    _scan        the positions of a scan below feature level 7
    _pool        lends a driver to each calling thread
    _driver      runs calls until they end: deadlines and connections
    _window      which requests of a pipeline run at the same time
    _call        the retry rules of one request, and sessions
    _routing     slots, the cluster's identity, and the choice of a node
    _connection  one non-blocking socket, with TLS and the hello
    _messages    the tables of the protocol, by means of _tables (FlatBuffers) and _frames

Only _driver and _connection use sockets; they, _blocking, _lock and _watch use clocks. docs/protocol.md of RingKV specifies the
protocol.
"""

from ._client import Client, Pipeline
from ._commands import Batch
from ._errors import (
    AuthenticationError,
    CommandError,
    DiskFullError,
    Error,
    InvalidRequestError,
    LockLostError,
    OutcomeUnknownError,
    PermissionDeniedError,
    PipelineError,
    ServerError,
    TooLargeError,
    UnavailableError,
    WrongClusterError,
)
from ._listing import Event
from ._lock import Lock
from ._messages import Item, ReadConsistency, WriteConsistency
from ._watch import Watch

__version__ = "0.1.0"

__all__ = [
    "AuthenticationError",
    "Batch",
    "Client",
    "CommandError",
    "DiskFullError",
    "Error",
    "Event",
    "InvalidRequestError",
    "Item",
    "Lock",
    "LockLostError",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "Pipeline",
    "PipelineError",
    "ReadConsistency",
    "ServerError",
    "TooLargeError",
    "UnavailableError",
    "Watch",
    "WriteConsistency",
    "WrongClusterError",
]
