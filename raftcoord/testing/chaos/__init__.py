"""The `raftcoord_chaos` fixture: deterministic fault injection (chaos testing) for application code.

A *worker* is one of the application's functions, running as a simulated process.

    seeds                  in the user's pytest process: distributes runs, shrinks and reports a failure
    interpreter, one_test  a separate interpreter that collects one test, and forks for each run
    messages               what those two processes exchange
    one_run                builds the simulated world for one run
    checked_replica        replicas with Raft safety checks
    run                    the fixture object: starts workers and waits for them
    program                a supervised worker on a simulated host
    crash_loop             tells a crash loop from a slow recovery
    shared_clients         per-process state for clients that workers share through a module
    table                  a simulated database
    points, calls          injection points: client calls, sleeps and mock calls
    plan, injector         choose and inject faults
    sqlite                 injection points at commits, and lock waits in simulated time
    audit                  warns about a test that passes without testing anything
    report                 the trace of a run
"""
