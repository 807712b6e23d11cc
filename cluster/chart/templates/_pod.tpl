{{- /* Shared by all pods. */}}
{{- define "podSecurity" -}}
automountServiceAccountToken: false
enableServiceLinks: false # their RAFTCOORD_* variables would be read as settings
securityContext:
  runAsNonRoot: true
  runAsUser: 10001
  runAsGroup: 10001
  fsGroup: 10001
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "containerSecurity" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{- /* Shared by the replica pods and the maintenance pod. Callers may append to the volume list. */}}
{{- define "pod" -}}
{{ include "podSecurity" . }}
{{- range $field := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- with .Values.backupClaim }}
  - {name: backups, persistentVolumeClaim: {claimName: {{ quote . }}}}
  {{- end }}
  {{- with .Values.tlsSecret }}
  - {name: tls, secret: {secretName: {{ quote . }}, defaultMode: 0440}}
  {{- end }}
  {{- range .Values.volumes }}
  - {{ toJson . }}
  {{- end }}
{{- end }}

{{- define "container" -}}
{{ include "containerSecurity" . }}
volumeMounts:
  - {name: data, mountPath: /var/lib/raftcoord}
  - {name: tmp, mountPath: /tmp}
  {{- if .Values.backupClaim }}
  - {name: backups, mountPath: /backups}
  {{- end }}
  {{- if .Values.tlsSecret }}
  - {name: tls, mountPath: /tls, readOnly: true}
  {{- end }}
  {{- range .Values.volumeMounts }}
  - {{ toJson . }}
  {{- end }}
{{- end }}
