{{- /* Refuses values that would be ignored, fail halfway, or lose data. `helm template` skips the lookups. */}}
{{- define "raftcoord.checks" -}}
{{- $name := include "raftcoord.fullname" . }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail (printf "enabled: false takes effect only with `condition: %s.enabled` in a parent's Chart.yaml" .Chart.Name) }}
{{- end }}
{{- if and (ne $name .Release.Name) (gt (len $name) 52) }}
{{- fail (printf "the name %s is too long for a StatefulSet, whose limit is 52 characters. Set fullnameOverride" $name) }}
{{- end }}

{{- /* A renamed StatefulSet gets new, empty volumes. Charts up to 0.4.0 used the release name in a dependency too. */}}
{{- if not (or .Chart.IsRoot .Values.fullnameOverride) }}
{{- $old := lookup "apps/v1" "StatefulSet" .Release.Namespace .Release.Name }}
{{- if eq (dig "metadata" "labels" "app.kubernetes.io/name" "" $old) "raftcoord" }}
{{- fail (printf "the StatefulSet %s would be renamed to %s and start with empty volumes. To keep its data, set %s.fullnameOverride=%s" .Release.Name $name .Chart.Name .Release.Name) }}
{{- end }}
{{- end }}

{{- /* The API server rewrites sizes such as 1024Mi, so only sizes in the same whole unit are compared. */}}
{{- range dig "spec" "volumeClaimTemplates" list (lookup "apps/v1" "StatefulSet" .Release.Namespace $name) }}
{{- $size := .spec.resources.requests.storage }}
{{- if and (ne $size $.Values.storage) (regexMatch "^([1-9][0-9]*Gi){2}$" (print $size $.Values.storage)) }}
{{- fail (printf "storage: a StatefulSet cannot change from %s to %s. Enlarge its PersistentVolumeClaims, run `kubectl delete statefulset %s --cascade=orphan`, and upgrade again: see \"Enlarge the disks\" in the manual" $size $.Values.storage $name) }}
{{- end }}
{{- end }}
{{- end }}
