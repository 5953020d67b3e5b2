"""The exceptions of the client."""

from __future__ import annotations

from typing import Any


class Error(Exception):
    """Base class. Except after `OutcomeUnknownError` and `PipelineError`, a failed write has no effect, now or later."""


class OutcomeUnknownError(Error):
    """The write may have taken effect, or may still do so, at most once. `__cause__` says why the client gave up."""


class UnavailableError(Error):
    """No node has executed the request within the timeout. It is safe to send it again."""


class AuthenticationError(Error):
    """The nodes refuse the login, or TLS fails."""


class WrongClusterError(Error):
    """The addresses now lead to another cluster, or to data from before a recovery. A new client accepts that cluster."""


class PermissionDeniedError(Error):
    """The user lacks a permission for the request."""


class TooLargeError(Error):
    """A key, a value or the whole request exceeds a limit of the cluster."""


class DiskFullError(Error):
    """The disks of the shard are nearly full. Reads and deletes still work."""


class InvalidRequestError(Error):
    """The node refuses the request as it is. Sending it again does not help."""


class CommandError(Error):
    """The error reply of a Redis command."""


class LockLostError(Error):
    """A lock was lost before the end of its `with` block."""


class ServerError(Error):
    """The node failed to execute a read, or sent a reply that is not valid."""


class PipelineError(Error):
    """Some requests of a pipeline failed. `results` has the result or the exception of every request."""

    def __init__(self, results: list[Any]) -> None:
        super().__init__(results)
        self.results = results

    def __str__(self) -> str:
        errors = [result for result in self.results if isinstance(result, Error)]
        return f"{len(errors)} of {len(self.results)} requests failed, the first with {errors[0]!r}"


class ProtocolError(Exception):
    """Received bytes violate the protocol. Callers of the client get one of the errors above instead."""
