{{- define "postroad.image" -}}
{{- $image := .Values.image -}}
{{- if $image.digest -}}
{{ $image.repository }}@{{ $image.digest }}
{{- else -}}
{{ $image.repository }}:{{ $image.tag | default .Chart.AppVersion }}
{{- end -}}
{{- end -}}

{{- /* Not empty if the repository is the placeholder. Anyone could publish an image under that name, so it is never pulled. */ -}}
{{- define "postroad.placeholder" -}}
{{- if eq .Values.image.repository "ghcr.io/postroad/postroad" }}true{{ end -}}
{{- end -}}

{{- /* .Values.affinity, with image.architectures required in each node selector term. An architecture selector in the values takes precedence. */ -}}
{{- define "postroad.affinity" -}}
{{- $label := "kubernetes.io/arch" -}}
{{- $affinity := deepCopy (.Values.affinity | default dict) -}}
{{- if and .Values.image.architectures (not (hasKey (.Values.nodeSelector | default dict) $label)) -}}
  {{- $required := dict "key" $label "operator" "In" "values" .Values.image.architectures -}}
  {{- $nodes := $affinity.nodeAffinity | default dict -}}
  {{- $terms := ($nodes.requiredDuringSchedulingIgnoredDuringExecution).nodeSelectorTerms | default (list (dict)) -}}
  {{- range $term := $terms -}}
    {{- $expressions := $term.matchExpressions | default list -}}
    {{- $selects := false -}}
    {{- range $expressions }}{{ $selects = or $selects (eq .key $label) }}{{ end -}}
    {{- if not $selects }}{{ $_ := set $term "matchExpressions" (append $expressions $required) }}{{ end -}}
  {{- end -}}
  {{- $_ := set $nodes "requiredDuringSchedulingIgnoredDuringExecution" (dict "nodeSelectorTerms" $terms) -}}
  {{- $_ := set $affinity "nodeAffinity" $nodes -}}
{{- end -}}
{{- with $affinity }}{{ toYaml . }}{{ end -}}
{{- end -}}

{{- /* A list of grants in the values, as the operator's flags take it. */ -}}
{{- define "postroad.grants" -}}
{{- $all := list -}}
{{- range $grant := . -}}
  {{- range $grant.namespaces }}{{ $all = append $all (printf "%s=%s" $grant.name .) }}{{ end -}}
  {{- range $grant.tenantsOf }}{{ $all = append $all (printf "%s=tenants-of:%s" $grant.name .) }}{{ end -}}
{{- end -}}
{{- join "," $all -}}
{{- end -}}

{{- define "postroad.name" -}}
{{ .Release.Name | trunc 50 | trimSuffix "-" }}-operator
{{- end -}}

{{- define "postroad.selector" -}}
app.kubernetes.io/name: postroad-operator
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end -}}

{{- define "postroad.labels" -}}
{{ include "postroad.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}
