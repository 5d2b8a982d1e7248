"""An HTTPS server that answers each GET with 204, as the target of health checks."""

import http.server
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from tests.harness.certificates import Authority


class _NoContent(http.server.BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        self.send_response(204)
        self.end_headers()

    def log_message(self, *_arguments: object) -> None:
        pass


@contextmanager
def https_server(address: tuple[str, int], authority: Authority) -> Iterator[None]:
    """Serve in the network of the calling thread, with a certificate from this authority."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*authority.issue("server", address[0]))
    with http.server.ThreadingHTTPServer(address, _NoContent, bind_and_activate=False) as server:
        server.socket.bind(address)  # `server_bind` would look up the address's name
        server.socket = context.wrap_socket(server.socket, server_side=True)
        server.server_activate()
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield
        finally:
            server.shutdown()
