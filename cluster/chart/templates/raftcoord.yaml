{{- $name := .Release.Name }}
{{- $labels := printf "{app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: %q}" $name }}
{{- $peers := printf "%s-{0..%d}.%s:7401" $name (sub (int .Values.replicas) 1) $name }}
{{- $image := required "image: must be set. To keep the other values of an existing release, add --reuse-values" .Values.image -}}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true # replicas must resolve each other before they are ready
  selector: {{ $labels }}
  ports:
    - {name: clients, port: 7400}
    - {name: peers, port: 7401}
    - {name: http, port: 7402}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  maxUnavailable: 1 # one at a time, even with five replicas
  selector:
    matchLabels: {{ $labels }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy # policies are additive: add another to admit replicas outside this release
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  podSelector:
    matchLabels: {{ $labels }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 7400}]
    - ports: [{port: 7401}]
      from:
        - podSelector:
            matchLabels: {{ $labels }}
    - ports: [{port: 7402}]
      {{- with .Values.monitoring }}
      from: # the node can still reach the port for probes
        - namespaceSelector:
            matchLabels: {kubernetes.io/metadata.name: {{ quote . }}}
      {{- end }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels: {{ $labels }}
spec:
  replicas: {{ if .Values.maintenance }}0{{ else }}{{ .Values.replicas }}{{ end }}
  serviceName: {{ $name }}
  podManagementPolicy: Parallel # no pod is ready until a quorum is running
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      labels: {{ $labels }}
      annotations: {prometheus.io/scrape: "true", prometheus.io/port: "7402"}
    spec:
      {{- include "pod" . | nindent 6 }}
      terminationGracePeriodSeconds: 30
      topologySpreadConstraints: # two replicas on one node would fail together
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{ $labels }}
      containers:
        - name: raftcoord
          image: {{ quote $image }}
          env:
            # Each replica is named after its pod.
            - {name: RAFTCOORD_PEERS, value: {{ $peers | quote }}}
            {{- if .Values.formed }}
            - {name: RAFTCOORD_JOIN, value: {{ $peers | quote }}}
            {{- end }}
            - name: RAFTCOORD_SECRET
              valueFrom:
                secretKeyRef: {name: {{ .Values.secretName | quote }}, key: secret}
            - {name: RAFTCOORD_ADDRESS, value: "{{ $name }}:7400"} # for CLI commands in the pod
            {{- if .Values.backupClaim }}
            - {name: RAFTCOORD_BACKUP_DIR, value: /backups}
            {{- end }}
            {{- if .Values.tlsSecret }}
            - {name: RAFTCOORD_TLS_CERT, value: /tls/tls.crt}
            - {name: RAFTCOORD_TLS_KEY, value: /tls/tls.key}
            {{- end }}
            {{- range $setting, $value := .Values.settings }}
            {{- /* Helm would write 4294967296 as 4.294967296e+09. */}}
            {{- $text := kindIs "string" $value | ternary $value (toJson $value) }}
            - {name: RAFTCOORD_{{ upper $setting }}, value: {{ quote $text }}}
            {{- end }}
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
            requests: {cpu: {{ .Values.cpu }}, memory: {{ .Values.memory }}}
            limits: {memory: {{ .Values.memory }}}
          {{- include "container" . | nindent 10 }}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storageClass }}
        storageClassName: {{ . | quote }}
        {{- end }}
        resources:
          requests: {storage: {{ .Values.storage }}}
{{- if .Values.maintenance }}
---
apiVersion: v1
kind: Pod
metadata:
  name: {{ $name }}-maintenance
spec:
  {{- include "pod" . | nindent 2 }}
    - name: data
      persistentVolumeClaim: {claimName: data-{{ .Values.maintenance }}}
  terminationGracePeriodSeconds: 1
  containers:
    - name: raftcoord
      image: {{ quote $image }}
      command: [sleep, infinity]
      {{- include "container" . | nindent 6 }}
{{- end }}
