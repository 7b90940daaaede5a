"""Steps that the tests of several pages take, in the browser and at the server."""

from kvorum.pb import rpc_pb2 as rpc


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def see(page, text):
    page.get_by_text(text).first.wait_for()


def put_many(api, keys, lease=0):
    for start in range(0, len(keys), 100):
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key, lease=lease)) for key in keys[start : start + 100]]
        api(rpc.TxnRequest(success=puts))
