"""The `raftcoord_accidents` fixture: deterministic fault injection (chaos testing) for application code.

The public API calls faults *accidents*, and the application's functions *programs*.

    seeds             in the user's pytest process: distributes seeds, shrinks and reports the first failure
    worker, one_test  a separate interpreter that collects one test, and forks for each seed
    one_run           builds the simulated world for one seed
    checked_replica   replicas with Raft safety checks
    run               the fixture object: starts programs and waits for them
    program           a supervised process on a simulated host
    shared_clients    per-process state for clients that programs share through a module
    table             a simulated database
    plan, injector    choose and inject the faults of a seed
    calls, report     the responses that programs receive, and the trace of a run
"""
