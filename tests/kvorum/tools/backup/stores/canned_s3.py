"""An S3 server on loopback with one canned response."""

import contextlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from tests.kvorum.tools.backup.seaweed import SECRET


class Handler(BaseHTTPRequestHandler):
    def respond(self):
        self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.headers = self.headers
        status, code = self.server.response
        message = f"{self.server.message} {SECRET} {self.headers['authorization']}\n{self.headers}"
        body = f"<?xml?>\n<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode()
        if self.server.has_empty_lists and "list-type" in self.path:
            status, body = 200, b"<ListBucketResult></ListBucketResult>"
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        self.send_header("etag", '"1"')
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_DELETE = respond

    def log_message(self, *_):
        pass


@contextlib.contextmanager
def serving(context=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        server.has_empty_lists, server.message = False, ""
        if context is not None:
            server.socket = context.wrap_socket(server.socket, server_side=True)
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield server
        finally:
            server.shutdown()
            thread.join()
