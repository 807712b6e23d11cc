module examples

go 1.19

require raftcoord v0.0.0

replace raftcoord => ../../../clients/go
