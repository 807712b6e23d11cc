module raftcoord

go 1.19
