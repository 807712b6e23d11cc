{{- /* Template names are shared with the parent chart and its other dependencies, so each has a prefix. */}}

{{- /* The name of the replicas' objects. A dependency adds its name or alias, because the parent uses the release name. */}}
{{- define "raftcoord.fullname" -}}
{{- $alias := .Chart.Name | lower | replace "_" "-" -}}
{{ .Values.fullnameOverride | default (.Chart.IsRoot | ternary .Release.Name (printf "%s-%s" .Release.Name $alias)) }}
{{- end }}

{{- /* Selectors are immutable: a change here would make every upgrade fail. */}}
{{- define "raftcoord.selector" -}}
{app.kubernetes.io/name: raftcoord, app.kubernetes.io/instance: {{ include "raftcoord.fullname" . | quote }}}
{{- end }}

{{- /* Another name label than the replicas', whose Service and disruption budget must not select gateways. */}}
{{- define "raftcoord.httpSelector" -}}
{app.kubernetes.io/name: raftcoord-http, app.kubernetes.io/instance: {{ include "raftcoord.fullname" . | quote }}}
{{- end }}

{{- /* A setting as a quoted string. Helm would write 4294967296 as 4.294967296e+09. */}}
{{- define "raftcoord.setting" -}}
{{ kindIs "string" . | ternary . (toJson .) | quote }}
{{- end }}

{{- /* Takes a YAML mapping and a dictionary of overrides, and returns the merged mapping.
"" removes a key, because Helm drops a null from a parent chart's values and on --reuse-values. */}}
{{- define "raftcoord.merged" -}}
{{- $merged := first . | fromYaml }}
{{- range $key, $value := index . 1 }}
{{- if and (hasKey $merged $key) (eq (toJson $value) `""`) }}
{{- $_ := unset $merged $key }}
{{- else }}
{{- $_ := set $merged $key $value }}
{{- end }}
{{- end }}
{{- index . 1 | empty | ternary (first .) (toJson $merged) }}
{{- end }}
