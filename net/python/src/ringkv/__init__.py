"""Client for RingKV, a sharded, replicated, strongly consistent key-value store. Start with `Client`.

The modules, from the user to the socket:

    _client      Client and Pipeline
    _commands    checks arguments, and converts answers to results
    _programs    requests that need Redis commands, such as those for one-shard databases
    _blocking    commands that wait, such as BLPOP
    _scan        the positions of a scan
    _pool        lends a driver to each calling thread
    _driver      runs calls until they end: deadlines and connections
    _window      which requests of a pipeline run at the same time
    _call        the retry rules of one request, and sessions
    _routing     slots, the cluster's identity, and the choice of a node
    _connection  one non-blocking socket, with TLS and the hello
    _messages    the tables of the protocol, by means of _tables (FlatBuffers) and _frames

Only _driver and _connection use sockets; they and _blocking use clocks. docs/protocol.md of RingKV specifies the protocol.
"""

from ._client import Client, Pipeline
from ._commands import Batch
from ._errors import (
    AuthenticationError,
    CommandError,
    DiskFullError,
    Error,
    InvalidRequestError,
    OutcomeUnknownError,
    PermissionDeniedError,
    PipelineError,
    ServerError,
    TooLargeError,
    UnavailableError,
    WrongClusterError,
)
from ._messages import Item, ReadConsistency, WriteConsistency

__version__ = "0.1.0"

__all__ = [
    "AuthenticationError",
    "Batch",
    "Client",
    "CommandError",
    "DiskFullError",
    "Error",
    "InvalidRequestError",
    "Item",
    "OutcomeUnknownError",
    "PermissionDeniedError",
    "Pipeline",
    "PipelineError",
    "ReadConsistency",
    "ServerError",
    "TooLargeError",
    "UnavailableError",
    "WriteConsistency",
    "WrongClusterError",
]
