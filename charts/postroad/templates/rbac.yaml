apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
{{- if .Values.rbac.create }}
{{- /* With watch.namespace set, the operator has permissions in that namespace only, apart from its Lease and its DNSEndpoints. */}}
{{- $one := .Values.watch.namespace }}
{{- $scope := ternary "Cluster" "" (empty $one) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}Role
metadata:
  name: {{ include "postroad.name" . }}{{ if $one }}-work{{ end }}
  {{- with $one }}
  namespace: {{ . }}
  {{- end }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
rules:
{{ .Files.Get "cluster-role.yaml" }}---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}RoleBinding
metadata:
  name: {{ include "postroad.name" . }}{{ if $one }}-work{{ end }}
  {{- with $one }}
  namespace: {{ . }}
  {{- end }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $scope }}Role
  name: {{ include "postroad.name" . }}{{ if $one }}-work{{ end }}
subjects:
- kind: ServiceAccount
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
rules:
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  verbs: [create]
- apiGroups: [coordination.k8s.io]
  resources: [leases]
  resourceNames: ["postroad-leader{{ with $one }}-{{ . }}{{ end }}"]
  verbs: [get, update]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "postroad.name" . }}
subjects:
- kind: ServiceAccount
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
{{- if $one }}
{{- $records := (.Values.dns).namespace | default .Release.Namespace }}
---
# DNSEndpoints are kept outside the watched namespace, so that deleting it withdraws no record.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "postroad.name" . }}-dns
  namespace: {{ $records }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
rules:
- apiGroups: [externaldns.k8s.io]
  resources: [dnsendpoints]
  verbs: [get, list, create, patch, delete]
- apiGroups: [""]
  resources: [configmaps]
  verbs: [create]
- apiGroups: [""]
  resources: [configmaps]
  resourceNames: ["postroad-dns-copied-{{ $one }}"]
  verbs: [get]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ include "postroad.name" . }}-dns
  namespace: {{ $records }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ include "postroad.name" . }}-dns
subjects:
- kind: ServiceAccount
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
{{- else }}
---
# The gateway checks its callers with TokenReviews and SubjectAccessReviews.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ include "postroad.name" . }}-reviews
  labels: {{- include "postroad.labels" . | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: ClusterRole
  name: system:auth-delegator
subjects:
- kind: ServiceAccount
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
{{- end }}
---
# Lets users of kubectl postroad connect to the operator's gateway. Every user needs this role; it grants no access to any queue.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ include "postroad.name" . }}-gateway
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
rules:
- apiGroups: [""]
  resources: [pods]
  verbs: [get, list]
# Port forwarding over WebSocket uses the get verb.
- apiGroups: [""]
  resources: [pods/portforward]
  verbs: [get, create]
{{- range $role, $verbs := dict "viewer" "get, list" "reader" "get, list, read-content" "admin" "get, list, update" }}
---
# Roles for users of kubectl postroad, to be bound in the relay's namespace. get allows viewing the queue, update allows
# changing it, and read-content allows reading message content.
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}Role
metadata:
  name: {{ include "postroad.name" $ }}-queue-{{ $role }}
  {{- with $one }}
  namespace: {{ . }}
  {{- end }}
  labels: {{- include "postroad.labels" $ | nindent 4 }}
rules:
- apiGroups: [postroad.dev]
  resources: [relayclusters]
  verbs: [{{ $verbs }}]
{{- end }}
---
# kubectl postroad creates a token for this ServiceAccount for administrators who log in with a client certificate.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "postroad.name" . }}-kubectl
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
automountServiceAccountToken: false
{{- range $role, $suffix := dict "admin" "" "reader" "-reader" }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: {{ $scope }}RoleBinding
metadata:
  name: {{ include "postroad.name" $ }}-kubectl{{ $suffix }}
  {{- with $one }}
  namespace: {{ . }}
  {{- end }}
  labels: {{- include "postroad.labels" $ | nindent 4 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: {{ $scope }}Role
  name: {{ include "postroad.name" $ }}-queue-{{ $role }}
subjects:
- kind: ServiceAccount
  name: {{ include "postroad.name" $ }}-kubectl
  namespace: {{ $.Release.Namespace }}
{{- end }}
{{- if and .Values.rbac.aggregate (not $one) }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "postroad.name" . }}-view
  labels:
    {{- include "postroad.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-view: "true"
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [postroad.dev]
  resources:
  {{- range $kind := list "relayclusters" "relaydomains" "dkimkeys" "edgepools" "queuepools" "deliverypools" }}
  - {{ $kind }}
  - {{ $kind }}/status
  {{- end }}
  - edgepools/scale
  - queuepools/scale
  - deliverypools/scale
  verbs: [get, list, watch]
---
# Tenants manage domains and accounts. Only namespace administrators manage clusters and pools.
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "postroad.name" . }}-edit
  labels:
    {{- include "postroad.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-edit: "true"
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [postroad.dev]
  resources: [relaydomains, submissionaccounts, eventsinks]
  verbs: [create, update, patch, delete, deletecollection]
# Accounts may contain password verifiers, which allow offline password guessing, so only roles that can read Secrets may read them.
- apiGroups: [postroad.dev]
  resources: [submissionaccounts, submissionaccounts/status, eventsinks, eventsinks/status]
  verbs: [get, list, watch]
# The operator creates keys; users update a key only to revoke it.
- apiGroups: [postroad.dev]
  resources: [dkimkeys]
  verbs: [update, patch]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ include "postroad.name" . }}-admin
  labels:
    {{- include "postroad.labels" . | nindent 4 }}
    rbac.authorization.k8s.io/aggregate-to-admin: "true"
rules:
- apiGroups: [postroad.dev]
  resources:
  - relayclusters
  - edgepools
  - edgepools/scale
  - queuepools
  - queuepools/scale
  - deliverypools
  - deliverypools/scale
  verbs: [create, update, patch, delete, deletecollection]
{{- end }}
{{- end }}
