{{- $name := include "raftcoord.fullname" . }}
{{- $labels := include "raftcoord.selector" . }}
{{- $monitor := .Values.serviceMonitor | default dict }}
{{- $rule := .Values.prometheusRule | default dict }}
{{- if $monitor.enabled }}
---
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ $name }}
  labels: {{ include "raftcoord.merged" (list $labels $monitor.labels) }}
spec:
  selector:
    matchLabels: {app.kubernetes.io/instance: {{ quote $name }}}
    matchExpressions: [{key: app.kubernetes.io/name, operator: In, values: [raftcoord, raftcoord-http]}]
  targetLabels: [app.kubernetes.io/instance] # the alerts and the dashboard group by this label
  endpoints: # the replicas' port and the gateways' port
    {{- range list "http" "api" }}
    - {port: {{ . }}, interval: {{ $monitor.interval | default "15s" }}}
    {{- end }}
{{- end }}
{{- if $rule.enabled }}
{{- /* Every query is limited to this cluster. Otherwise each release would also alert for all the others. */}}
{{- $scope := printf "namespace=%q, app_kubernetes_io_instance=%q" .Release.Namespace $name }}
{{- $alerts := .Files.Get "alerts.yml" | fromYaml }}
{{- range (first $alerts.groups).rules }}
{{- $expr := regexReplaceAll `\b(raftcoord_\w+|process_\w+|up)\b` .expr (printf "${1}{%s}" $scope) }}
{{- $_ := set . "expr" (replace "}{" ", " $expr) }}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ $name }}
  labels: {{ include "raftcoord.merged" (list $labels $rule.labels) }}
spec:
  {{- toYaml $alerts | nindent 2 }}
{{- end }}
