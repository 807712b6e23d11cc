# 3 or 5. To scale up later, also run `raftcoord member add` for each new replica.
replicas: 3
# Required. Your image, built from cluster/Dockerfile, such as registry.example.org/raftcoord:0.4.0.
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
