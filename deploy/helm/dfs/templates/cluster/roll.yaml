{{- /* After an installation it only waits for the servers, which `--wait` does not do for OnDelete. */}}
{{- if and .Values.cluster.enabled (not .Values.cluster.masters.stopped) }}
{{- $self := list . "roll" }}
{{- $name := .Release.Name }}
apiVersion: batch/v1
kind: Job
metadata:
  {{- include "dfs.metadata" $self | nindent 2 }}
  annotations:
    helm.sh/hook: post-install,post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  activeDeadlineSeconds: {{ int .Values.cluster.upgrade.deadlineSeconds }}
  ttlSecondsAfterFinished: 86400
  podReplacementPolicy: Failed
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
    spec:
      {{- include "dfs.pod" (list . .Values.controller) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      serviceAccountName: {{ $name }}-roll
      restartPolicy: OnFailure
      containers:
        - name: roll
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          args:
            - dfs-csi
            - roll
            - --domain={{ include "dfs.domain" . }}
            - --pause={{ int .Values.cluster.upgrade.pauseSeconds }}
            - {{ $name }}-master
            - {{ $name }}-chunkd
          env: {{- include "dfs.clientEnv" . | nindent 12 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts: {{- include "dfs.credentialMounts" . | nindent 12 }}
      volumes: {{- include "dfs.credentialVolumes" (list . "admin") | nindent 8 }}
---
{{ include "dfs.account" $self }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [statefulsets]
    verbs: [get]
    resourceNames: [{{ $name }}-master, {{ $name }}-chunkd]
  - apiGroups: [""]
    resources: [pods]
    verbs: [get, delete]
    resourceNames:
      {{- range until (int .Values.cluster.masters.count) }}
      - {{ $name }}-master-{{ add1 . }}
      {{- end }}
      {{- range until (int .Values.cluster.chunkds.count) }}
      - {{ $name }}-chunkd-{{ add1 . }}
      {{- end }}
{{- end }}
