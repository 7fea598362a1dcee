{{- define "postroad-cluster.labels" -}}
app.kubernetes.io/name: postroad
app.kubernetes.io/instance: {{ .Release.Name }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version }}
{{- end -}}

{{- /* Recipient of the helm test message. Empty if there is none. */ -}}
{{- define "postroad-cluster.recipient" -}}
{{- $to := .Values.test.to -}}
{{- range $name, $spec := .Values.domains -}}
{{- if and (not $to) (hasKey $spec "inbound") -}}
{{- $to = printf "postmaster@%s" $spec.domain -}}
{{- end -}}
{{- end -}}
{{- $to -}}
{{- end -}}

{{- /* Ports of the edge pool's SMTP listeners that accounts can log in on, separated by spaces. */ -}}
{{- define "postroad-cluster.login-ports" -}}
{{- $ports := list -}}
{{- range .Values.edge.spec.listeners -}}
{{- $usual := ternary "Optional" "Off" (hasPrefix "Submission" (toString .protocol)) -}}
{{- if and (ne (toString .protocol) "HTTP") (has (toString (.auth | default $usual)) (list "Optional" "Required")) -}}
{{- $ports = append $ports (toString .port) -}}
{{- end -}}
{{- end -}}
{{- join " " $ports -}}
{{- end -}}

{{- /* The edge pool's listeners, plus a submission listener if accounts have no listener to log in on. */ -}}
{{- define "postroad-cluster.listeners" -}}
{{- $listeners := .Values.edge.spec.listeners | default list -}}
{{- if and .Values.accounts (not (include "postroad-cluster.login-ports" .)) -}}
{{- range $listeners -}}
{{- if or (eq (toString .port) "587") (eq (toString .name) "submission") -}}
{{- fail (printf "accounts cannot log in on any of edge.spec.listeners: set auth: Required on the listener %v" .name) -}}
{{- end -}}
{{- end -}}
{{- $listeners = append $listeners (dict "name" "submission" "protocol" "Submission" "port" 587) -}}
{{- end -}}
{{- toYaml $listeners -}}
{{- end -}}

{{- /* The port that helm test sends to. The test does not log in, so it prefers an SMTP listener that does not require authentication. */ -}}
{{- define "postroad-cluster.test-port" -}}
{{- $open := list -}}
{{- $others := list -}}
{{- range .Values.edge.spec.listeners -}}
{{- if and (eq (toString .protocol) "SMTP") (ne (toString .auth) "Required") -}}
{{- $open = append $open .port -}}
{{- else if ne (toString .protocol) "HTTP" -}}
{{- $others = append $others .port -}}
{{- end -}}
{{- end -}}
{{- first (concat $open $others (list 25)) -}}
{{- end -}}
