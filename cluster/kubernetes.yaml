# Three replicas. They need an image of yours, in place of registry.example.org, and a secret:
#   kubectl create secret generic raftcoord --from-literal=secret="$(openssl rand -hex 32)"
# Written by .ci/manifest.py from the Helm chart in this folder: edit that.
apiVersion: v1
kind: Service
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # replicas must resolve each other before they are ready
  selector: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
  ports:
    - {name: clients, port: 7400}
    - {name: peers, port: 7401}
    - {name: http, port: 7402}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
spec:
  maxUnavailable: 1 # one at a time, even with five replicas
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy # policies are additive: add another to admit replicas outside this release
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}]
    - ports: [{port: 7401}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
    - ports: [{port: 7402}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: raftcoord
  labels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
spec:
  replicas: 3
  serviceName: raftcoord
  podManagementPolicy: Parallel # no pod is ready until a quorum is running
  selector:
    matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
  template:
    metadata:
      labels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7402"}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false # their RAFTCOORD_* variables would be read as settings
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      volumes:
        - {name: tmp, emptyDir: {}}
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints: # two replicas on one node would fail together
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: "raftcoord"}
      containers:
        - name: raftcoord
          image: "registry.example.org/raftcoord:0.3.0"
          env:
            # Each replica is named after its pod.
            - {name: RAFTCOORD_PEERS, value: "raftcoord-{0..2}.raftcoord:7401"}
            - name: RAFTCOORD_SECRET
              valueFrom:
                secretKeyRef: {name: "raftcoord", key: secret}
            - {name: RAFTCOORD_ADDRESS, value: "raftcoord:7400"} # for CLI commands in the pod
          ports:
            - {name: clients, containerPort: 7400}
            - {name: peers, containerPort: 7401}
            - {name: http, containerPort: 7402}
          startupProbe: # a replica responds only after loading its data
            httpGet: {path: /healthz, port: http}
            periodSeconds: 5
            failureThreshold: 360
          livenessProbe:
            httpGet: {path: /healthz, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          resources: # no CPU limit: throttling would delay heartbeats
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 2Gi}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /var/lib/raftcoord}
            - {name: tmp, mountPath: /tmp}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
