"""What is raised."""


class Error(Exception):
    """A request was refused, or failed. `code` is one of the API's, which never change their meaning."""

    def __init__(self, code: str, message: str, remedy: str = "") -> None:
        super().__init__(code, message, remedy)
        self.code, self.message, self.remedy = code, message, remedy

    def __str__(self) -> str:
        return f"{self.message}; {self.remedy}" if self.remedy else self.message


class GuestError(Error):
    """Something failed in a machine. `errno` is the guest's, or 0."""

    def __init__(self, message: str, errno: int = 0) -> None:
        super().__init__("GUEST", message)
        self.args, self.errno = (message, errno), errno


class CommandError(GuestError):
    """A program ended with another status than 0, or code raised an exception."""
