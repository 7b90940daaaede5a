"""Admission: decides which calls of a server's clients proceed, wait or are rejected. It does no I/O.

All memory that clients make a process hold is charged to one pool (`pool.py`), with an account for each connection
(`accounts.py`). As the pool fills, work that can wait stops first, then new work, and last the work that keeps or ends
a session. The table gives the fill at which each kind of work stops. In a range, the largest account stops at the
lower end, and the smallest at the upper. Below each rule is the test that needs it.

work                                     | fill in %   | beyond that fill            | decided by
-----------------------------------------+-------------+-----------------------------+----------------------------------
a request above 16 KiB                   | 70 to 87.5  | waits for a memory grant    | `Account.fits_request`
    test_grpc_request_waits_with_its_announced_size
a large read                             | 70 to 87.5  | waits without its data      | `ReplyBudget._fits`
    test_stalled_responses_are_reset_only_as_needed_to_free_the_memory_budget
a new watch                              | 70 to 95    | waits                       | `Account.fits_watch`
    test_each_heavy_client_harms_only_itself[leaked_watches]
16 open calls or more, and no stream     | 70 to 95    | the socket is not read      | `Gate.must_pause`
    test_connection_with_many_calls_and_no_stream_is_paused_before_its_calls_are_rejected
a request that has stalled for 5 s       | 70          | is rejected                 | `Output._relieve`
    test_half_received_request_is_rejected_only_if_it_stalls_while_the_pool_is_short
a response that has stalled for 5 s      | 70          | is aborted                  | `Output._relieve`
    test_stalled_responses_are_reset_only_as_needed_to_free_the_memory_budget
a medium read of a client that keeps up  | 80 to 97.5  | waits without its data      | `ReplyBudget._fits_medium`
    test_waiting_medium_read_starts_at_the_level_that_admits_new_ones
a new call or stream                     | 80 to 105   | is rejected                 | `Gate.check_call`
    test_client_that_fills_the_pool_keeps_its_session_while_others_connect_and_call
100 further calls that keep a session    | 80 to 105   | the socket is not read      | `Gate.must_pause`
    test_each_heavy_client_harms_only_itself[releases]
a memory grant beside an active one      | 87.5 to 105 | waits                       | `Waiters.try_memory_grant`
    test_second_grant_stops_before_the_first_in_a_nearly_full_pool
a new connection                         | 90          | waits in the accept queue   | `MemoryPool.admits_connection`
    test_storm_of_tls_connections_leaves_memory_for_their_watches
the only active memory grant             | 90 to 107.5 | waits                       | `Waiters.try_memory_grant`
    test_second_grant_stops_before_the_first_in_a_nearly_full_pool
a large account's stall of 0.5 s         | 95          | is rejected or aborted      | `Output._relieve`
    test_full_pool_resets_stalled_clients_quickly_and_spares_a_reader
a call of an account up to 64 KiB        | 95 to 110   | is rejected                 | `Account.fits_call`
    test_grants_of_moderate_size_in_a_short_pool_leave_memory_for_the_smallest_clients
a renewal, release, login or probe       | 110         | is rejected                 | `Account.fits_session`
    test_client_that_fills_the_pool_keeps_its_session_while_others_connect_and_call

Requests and responses in transit may each take 1/32 of the pool beyond their usual limit, so that neither deadlocks.
`input_budget.py` charges for a connection's buffered requests, and `output.py` for the unread responses of all.

Other rules do not depend on memory. `shedding.py` rejects calls that would miss their deadlines, `pacer.py` paces lock
attempts, and `call_window.py` bounds a tenant's calls in flight. `gate.py` applies the pool and shedding to the calls
of one connection, and `rejections.py` lists every reason for a rejection. `calls.py` has all that they need to know of
a call.
"""
