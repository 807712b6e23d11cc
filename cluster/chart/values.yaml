# 3 or 5. To scale up later, also run `raftcoord member add` for each new replica.
replicas: 3
# Required. Your image, built from cluster/Dockerfile, such as registry.example.org/raftcoord:0.5.0.
image: ""
# The Secret that holds the cluster secret under the key `secret`.
secretName: raftcoord
# Set to true once the cluster has formed, so that replicas that lose their volumes never bootstrap an empty cluster.
formed: false
# Per replica. The default store quota is a quarter of the memory or of the volume, whichever is smaller.
storage: 10Gi
memory: 2Gi
cpu: 500m
# "" uses the default class. Disk latency determines write latency.
storageClass: ""
# A ReadWriteMany PersistentVolumeClaim for hourly backups, mounted at /backups.
backupClaim: ""
# A Secret with tls.crt and tls.key, mounted at /tls. "" uses self-signed certificates.
tlsSecret: ""
# The Prometheus namespace. If set, only that namespace can reach the ops port, 7402.
monitoring: ""
# Additional replica settings, such as {log_format: json, limits_connections_max: 2000}.
settings: {}
# A replica name, such as raftcoord-0. Stops all replicas and mounts that replica's volume in the pod RELEASE-maintenance.
maintenance: ""
# Passed through to the pod spec.
imagePullSecrets: []
nodeSelector: {}
tolerations: []
affinity: {}
volumes: []
volumeMounts: []
# The HTTP API, served by the Service RELEASE-http on port 7403.
http:
  # The number of gateways. 0 turns the API off; use at least 2 in production.
  replicas: 0
  # One of these two is required: a Secret with tls.crt and tls.key, or an ingress or mesh that terminates TLS.
  tlsSecret: ""
  behindProxy: false
  # NetworkPolicy peers. If set, only these and the `monitoring` namespace can reach the gateways.
  allowFrom: []
  # Per gateway. A gateway uses at most one core.
  memory: 1Gi
  cpu: 250m
  # Additional options of `raftcoord http`, such as {log_format: json, connections_max: 10000}.
  settings: {}
  # Passed through to the gateways' pod spec.
  nodeSelector: {}
  tolerations: []
  affinity: {}
