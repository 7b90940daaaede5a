"""Chooses the client URLs that requests are forwarded to. Pure: time and randomness are arguments."""

from collections.abc import Callable, Sequence

from kvorum.base.net.urls import Url, parse_url
from kvorum.node.remote.remote_cluster import RemoteMember


class Endpoints:
    """The members' client URLs in order of preference, and their recent failures."""

    def __init__(self, failure_wait_s: float, shuffle: Callable[[list[Url]], None]) -> None:
        self._failure_wait_s = failure_wait_s
        self._shuffle = shuffle
        self._failed_until: dict[Url, float] = {}
        self.urls: list[Url] = []

    def replace(self, new_urls: Sequence[Url]) -> None:
        """Takes the result of a refresh. The new order spreads several proxies over the members."""
        self.urls = list(dict.fromkeys(new_urls))
        self._shuffle(self.urls)
        self._failed_until = {url: until for url, until in self._failed_until.items() if url in self.urls}

    def available(self, now_s: float) -> list[Url]:
        return [url for url in self.urls if self._failed_until.get(url, now_s) <= now_s]

    def demote(self, url: Url) -> None:
        """Tries the URL last until the next refresh."""
        self.urls.sort(key=lambda other: other == url)

    def mark_failed(self, url: Url, now_s: float) -> None:
        self._failed_until[url] = now_s + self._failure_wait_s


def client_urls(members: Sequence[RemoteMember], *, prefers_tls: bool) -> list[Url]:
    """The client URLs of the voting members; learners reject most requests. Raises ValueError.

    With `prefers_tls`, plain URLs count only if there is no other, because requests carry passwords.
    """
    urls = [parse_url(url) for member in members if not member.is_learner for url in member.client_urls]
    secure_urls = [url for url in urls if url.is_secure]
    return secure_urls if prefers_tls and secure_urls else urls
