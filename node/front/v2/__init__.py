"""The v2 HTTP API in the front. Imported only with --enable-v2."""
