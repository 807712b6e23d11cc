{{- /* Refuses values that would be ignored, fail halfway, or lose data. `helm template` skips the lookups. */}}
{{- define "raftcoord.checks" -}}
{{- $name := include "raftcoord.fullname" . }}
{{- if eq (toString .Values.enabled) "false" }}
{{- fail (printf "enabled: false takes effect only with `condition: %s.enabled` in a parent's Chart.yaml" .Chart.Name) }}
{{- end }}
{{- if and (ne $name .Release.Name) (gt (len $name) 52) }}
{{- fail (printf "the name %s is too long for a StatefulSet, whose limit is 52 characters. Set fullnameOverride" $name) }}
{{- end }}

{{- /* A renamed StatefulSet gets new, empty volumes. Charts up to 0.4.0 used the release name in a dependency too.
A parent may have several clusters, which the annotation raftcoord/templates tells apart. */}}
{{- $current := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- if and .Release.IsUpgrade (not $current) }}
{{- range (lookup "apps/v1" "StatefulSet" .Release.Namespace "").items }}
{{- $isReplicas := eq (dig "labels" "app.kubernetes.io/name" "" .metadata) "raftcoord" }}
{{- $isThisRelease := eq (dig "annotations" "meta.helm.sh/release-name" "" .metadata) $.Release.Name }}
{{- $templates := dig "annotations" "raftcoord/templates" $.Template.BasePath .metadata }}
{{- if and $isReplicas $isThisRelease (or $.Chart.IsRoot (eq $templates $.Template.BasePath)) }}
{{- $prefix := $.Chart.IsRoot | ternary "" (print $.Chart.Name ".") }}
{{- fail (printf "the StatefulSet %s would be renamed to %s and start with empty volumes. To keep its data, set %sfullnameOverride=%s" .metadata.name $name $prefix .metadata.name) }}
{{- end }}
{{- end }}
{{- end }}

{{- /* The API server rewrites sizes such as 1024Mi, so only sizes in the same whole unit are compared. */}}
{{- range dig "spec" "volumeClaimTemplates" list $current }}
{{- $size := .spec.resources.requests.storage }}
{{- if and (ne $size $.Values.storage) (regexMatch "^([1-9][0-9]*Gi){2}$" (print $size $.Values.storage)) }}
{{- fail (printf "storage: a StatefulSet cannot change from %s to %s. Enlarge its PersistentVolumeClaims, run `kubectl delete statefulset %s --cascade=orphan`, and upgrade again: see \"Enlarge the disks\" in the manual" $size $.Values.storage $name) }}
{{- end }}
{{- end }}
{{- end }}
