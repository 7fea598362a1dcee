apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
spec:
  # Only the leader is active, so extra replicas add availability, not capacity.
  replicas: {{ .Values.operators }}
  selector:
    matchLabels: {{- include "postroad.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "postroad.selector" . | nindent 8 }}
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- $annotations := deepCopy (.Values.podAnnotations | default dict) }}
      {{- if include "postroad.placeholder" . }}
      {{- /* Helm prints no notes when --wait times out, and no operator is running to set a condition. */}}
      {{- $_ := set $annotations "postroad.dev/image-note" "The default repository is never pulled. On ErrImageNeverPull, set the chart value image.repository to your registry." }}
      {{- end }}
      {{- with $annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: {{ include "postroad.name" . }}
      {{- with .Values.imagePullSecrets }}
      imagePullSecrets: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.priorityClassName }}
      priorityClassName: {{ . }}
      {{- end }}
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile: {type: RuntimeDefault}
      containers:
      - name: operator
        image: {{ include "postroad.image" . }}
        imagePullPolicy: {{ if include "postroad.placeholder" . }}Never{{ else }}{{ .Values.image.pullPolicy }}{{ end }}
        command: [/bin/postroad-operator]
        args:
        - run
        - --node-image={{ include "postroad.image" . }}
        {{- with .Values.watch.namespace }}
        - --watch-namespace={{ . }}
        {{- end }}
        env:
        - name: POD_NAME
          valueFrom: {fieldRef: {fieldPath: metadata.name}}
        - name: POD_NAMESPACE
          valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
        - name: POSTROAD_LOG
          value: {{ .Values.log | quote }}
        {{- with .Values.image.architectures }}
        - {name: POSTROAD_NODE_ARCHITECTURES, value: {{ join "," . | quote }}}
        {{- end }}
        {{- /* With --reuse-values, the sections that an earlier chart did not have are missing. */}}
        {{- with include "postroad.grants" (.Values.dns).zones }}
        - {name: POSTROAD_DNS_ZONES, value: {{ quote . }}}
        {{- end }}
        {{- with (.Values.dns).namespace }}
        - {name: POSTROAD_DNS_NAMESPACE, value: {{ quote . }}}
        {{- end }}
        {{- with include "postroad.grants" (.Values.certManager).clusterIssuers }}
        - {name: POSTROAD_CLUSTER_ISSUERS, value: {{ quote . }}}
        {{- end }}
        - {name: POSTROAD_GATEWAY_PORT, value: "9091"}
        ports:
        - {name: admin, containerPort: 9090, protocol: TCP}
        # Listens on loopback only. kubectl postroad finds the port by its name and forwards to it.
        - {name: gateway, containerPort: 9091, protocol: TCP}
        readinessProbe:
          httpGet: {path: /readyz, port: admin}
          periodSeconds: 2
        livenessProbe:
          httpGet: {path: /livez, port: admin}
          periodSeconds: 15
          timeoutSeconds: 5
          failureThreshold: 4
        securityContext:
          allowPrivilegeEscalation: false
          readOnlyRootFilesystem: true
          capabilities: {drop: [ALL]}
        resources: {{- toYaml .Values.resources | nindent 10 }}
        volumeMounts:
        - {name: state, mountPath: /run/postroad}
      volumes:
      # Private keys of the operator's own certificates. They stay in memory and are deleted with the pod.
      - name: state
        emptyDir: {medium: Memory, sizeLimit: 16Mi}
      topologySpreadConstraints:
      - maxSkew: 1
        topologyKey: kubernetes.io/hostname
        whenUnsatisfiable: ScheduleAnyway
        labelSelector:
          matchLabels: {{- include "postroad.selector" . | nindent 12 }}
      {{- with .Values.nodeSelector }}
      nodeSelector: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with .Values.tolerations }}
      tolerations: {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with include "postroad.affinity" . }}
      affinity: {{- . | nindent 8 }}
      {{- end }}
{{- if and .Values.podDisruptionBudget.enabled (gt (int .Values.operators) 1) }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "postroad.name" . }}
  namespace: {{ .Release.Namespace }}
  labels: {{- include "postroad.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {{- include "postroad.selector" . | nindent 6 }}
{{- end }}
