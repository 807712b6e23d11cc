apiVersion: v2
name: raftcoord
description: A Raft-replicated coordination store for Python
type: application
version: 0.18.0
appVersion: 0.18.0
