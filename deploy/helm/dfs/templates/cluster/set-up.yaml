{{- /* It is no hook, because it needs the masters, and `--wait` waits for pods that need it. */}}
{{- if .Values.cluster.enabled }}
{{- $self := list . "set-up" }}
{{- $name := .Release.Name }}
apiVersion: batch/v1
kind: Job
metadata:
  # A Job cannot change, so each revision has its own.
  name: {{ $name }}-set-up-{{ list .Release.Revision .Chart.Version .Values | toJson | sha256sum | trunc 8 }}
  namespace: {{ quote .Release.Namespace }}
  labels: {{- include "dfs.labels" $self | nindent 4 }}
spec:
  backoffLimit: 20
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
    spec:
      {{- include "dfs.pod" (list . .Values.cluster.masters) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-set-up
      restartPolicy: OnFailure
      containers:
        - name: set-up
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          args:
            - dfs-csi
            - {{ print "--directory=" .Values.driver.directory | quote }}
            - set-up
            - {{ quote $name }}
            {{- if .Values.cluster.gateway.count }}
            - --gateway
            {{- end }}
            {{- if include "dfs.issuesCertificate" . }}
            - --gateway-host={{ $name }}-gateway
            - --gateway-host={{ $name }}-gateway.{{ .Release.Namespace }}
            - --gateway-host={{ $name }}-gateway.{{ .Release.Namespace }}.svc
            - --gateway-host={{ $name }}-gateway.{{ include "dfs.domain" . }}
            # For `kubectl port-forward`.
            - --gateway-host=localhost
            {{- end }}
          env: {{- include "dfs.memberEnv" (list . 1) | nindent 12 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts: [{name: tmp, mountPath: /tmp}]
      volumes: [{name: tmp, emptyDir: {medium: Memory}}]
---
{{ include "dfs.account" $self }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
rules:
  # Kubernetes cannot limit `create` to names.
  - {apiGroups: [""], resources: [secrets], verbs: [create]}
  - {apiGroups: [""], resources: [secrets], verbs: [get, patch], resourceNames: [{{ $name }}-keys]}
  - apiGroups: [""]
    resources: [secrets]
    verbs: [get]
    resourceNames:
      {{- range list "admin" "chunkd" "gateway" "gateway-tls" "node" }}
      - {{ $name }}-{{ . }}
      {{- end }}
{{- end }}
