"""CPU profiles of all processes of a server, in pprof's format (--enable-pprof). Imported only with that flag."""
