#!/bin/bash
#SBATCH --time=1:00:00 --signal=B:USR1@600
_stop= _term=
trap '_stop=1' USR1  # 10 minutes are left: finish the current task, and stop
trap '_stop=1 _term=1' TERM
until [[ $_stop ]]; do
  raftcoord queue claim tasks --raw --timeout 1m --ttl 5m -- sh -c 'exec ./simulate "$RAFTCOORD_QUEUE_ITEM"' &
  while sleep 0.2; kill -0 $! 2>/dev/null; do  # poll: a blocked `wait` can miss a signal
    if [[ $_term ]]; then _term=; kill $!; fi  # forward SIGTERM: Slurm may signal only this shell
  done
  wait $!  # get the exit code
  case $? in
    126 | 127) exit 1 ;;  # ./simulate cannot run
    143) break ;;  # SIGTERM
    3 | 124) [[ $_stop || $(raftcoord queue size tasks) == 0 ]] && break; sleep 5 ;;  # no store, or no task
  esac
done
