"""Only the server evaluates a condition, so Python must not treat one as true."""

import asyncio

import pytest

from kvorum import AsyncClient, Client, Key, exists, missing
from kvorum.etcd3 import transactions
from tests.servers import in_process_member

__all__ = ["in_process_member"]


@pytest.mark.parametrize(
    "expression",
    [
        lambda: missing("a") and exists("b"),
        lambda: not exists("a"),
        lambda: Key("a").value == "x" or Key("a").value == "y",
        lambda: 1 < Key(prefix="a").mod_revision < 5,
        lambda: Key("a").version in (1, 2),
        lambda: bool(Key("a").lease),
        lambda: bool(Key("a").value),
    ],
)
def test_truth_value_of_a_condition_raises_with_the_remedy(expression):
    with pytest.raises(TypeError, match=r"no truth value.*when=\["):
        expression()


def test_guards_of_locks_and_elections_have_no_truth_value(in_process_member):
    def check(holder):
        assert holder.locked
        with pytest.raises(TypeError, match="`locked`"):
            bool(holder.held)

    def recipes(db):
        return db.lock("a"), db.read_lock("b"), db.write_lock("c"), db.campaign("d", "me")

    async def with_asyncio():
        async with AsyncClient(in_process_member.address) as db:
            for recipe in recipes(db):
                async with recipe as holder:
                    check(holder)

    asyncio.run(with_asyncio())
    with Client(in_process_member.address) as db:
        for recipe in recipes(db):
            with recipe as holder:
                check(holder)


def test_comparison_of_the_etcd3_layer_stays_true_as_in_python_etcd3():
    assert transactions.Version("a") == 1
