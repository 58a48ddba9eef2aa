{{- if .Values.cluster.enabled }}
{{- $self := list . "chunkd" }}
{{- $values := .Values.cluster.chunkds }}
apiVersion: apps/v1
kind: StatefulSet
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  {{- include "dfs.statefulSet" (append $self $values) | nindent 2 }}
  template:
    metadata: {{- include "dfs.serverMetadata" $self | nindent 6 }}
    spec:
      {{- include "dfs.pod" (list . $values) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $self | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: 60
      containers:
        - name: chunkd
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          args: [dfs-chunkd, --maintenance-on-stop=10m]
          env:
            - name: NUMBER
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            - {name: DFS_CHUNKD__ADVERTISE, value: "{{ include "dfs.host" (append $self "$(NUMBER)") }}:7200"}
            - {name: DFS_CHUNKD__HOST, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
            - {name: DFS_CHUNKD__MASTERS, value: {{ include "dfs.masters" . | quote }}}
            {{- include "dfs.settingsEnv" (list "chunkd" $values.settings) | nindent 12 }}
          ports:
            - {name: rpc, containerPort: 7200}
            - {name: metrics, containerPort: 9700}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            {{- include "dfs.credentialMounts" . | nindent 12 }}
            - {name: data, mountPath: /var/lib/dfs}
      volumes: {{- include "dfs.credentialVolumes" $self | nindent 8 }}
---
{{ include "dfs.headlessService" (append $self 7200) }}
---
{{ include "dfs.disruptionBudget" $self }}
{{- end }}
