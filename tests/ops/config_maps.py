"""Writes config maps through an API server, and reads their resource versions."""

import json
import threading
import time
from http import HTTPStatus
from urllib.error import HTTPError

from loadtest.harness.launcher import wait_until
from tests.ops.control_plane import ControlPlane

CONFIG_MAPS = "/api/v1/namespaces/kube-public/configmaps"
TIMEOUT_S = 120


def resource_versions(plane: ControlPlane, path: str) -> dict[str, str]:
    with plane.request(path) as response:
        return {item["metadata"]["name"]: item["metadata"]["resourceVersion"] for item in json.load(response)["items"]}


class Writer:
    """Creates config maps until it is stopped, and retries server errors as a controller would."""

    def __init__(self, plane: ControlPlane) -> None:
        self.plane = plane
        self.stop = threading.Event()
        self.versions: dict[str, str] = {}
        self.times: list[float] = []
        self.errors = 0

    def run(self) -> None:
        while not self.stop.wait(0.01):
            name = f"c{len(self.versions)}"
            try:
                with self.plane.request(CONFIG_MAPS, {"metadata": {"name": name}}) as response:
                    self.versions[name] = json.load(response)["metadata"]["resourceVersion"]
                self.times.append(time.monotonic())
            except HTTPError as error:
                error.close()
                self.errors += 1
                if error.code == HTTPStatus.CONFLICT:  # the previous attempt was applied
                    self.versions[name] = resource_versions(self.plane, CONFIG_MAPS)[name]
                elif error.code < HTTPStatus.INTERNAL_SERVER_ERROR:
                    raise

    def wait_for(self, more: int) -> None:
        count = len(self.versions) + more
        wait_until(lambda: len(self.versions) >= count, "writes", TIMEOUT_S)
