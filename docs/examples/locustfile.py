"""A load test of a job board: kvorumctl loadtest locustfile.py --users=20 --duration=30s"""

import random

from locust import between, task

from kvorum import Client
from kvorum.locust import User


class Producer(User):
    wait_time = between(0.05, 0.15)

    @classmethod
    def prepare(cls, client: Client) -> None:
        client.put("config/mode", "fast")

    def on_start(self) -> None:
        self.lease = self.client.lease(30).open()

    @task(3)
    def post_job(self) -> None:
        self.client.put(f"jobs/{random.randrange(100)}", "pending", lease=self.lease.id)

    @task
    def read_config(self) -> None:
        assert self.client.get("config/mode") is not None


class Consumer(User):
    @task
    def follow_jobs(self) -> None:
        with self.client.watch(prefix="jobs/") as watch:
            for _change in watch:
                pass
