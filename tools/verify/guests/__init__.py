"""The program of tools/verify/kernels."""


class Failure(Exception):
    """A case has failed, or cannot run. The message is for the user."""
