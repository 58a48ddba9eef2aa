{{- if .Values.cluster.enabled }}
{{- $self := list . "master" }}
{{- $values := .Values.cluster.masters }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  {{- include "dfs.statefulSet" (append $self $values) | nindent 2 }}
  template:
    metadata: {{- include "dfs.serverMetadata" $self | nindent 6 }}
    spec:
      {{- include "dfs.pod" (list . $values) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $self | nindent 6 }}
      automountServiceAccountToken: false
      terminationGracePeriodSeconds: {{ $values.stopped | ternary 1 60 }}
      containers:
        - name: master
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          args: {{ $values.stopped | ternary "[sleep, 1d]" "[dfs-master]" }}
          env:
            - name: NUMBER
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']"}}
            {{- include "dfs.memberEnv" (list . "$(NUMBER)") | nindent 12 }}
            # The set-up Job makes it false once the cluster exists.
            - name: DFS_MASTER__BOOTSTRAP
              valueFrom: {secretKeyRef: {name: {{ .Release.Name }}-keys, key: bootstrap}}
            - {name: DFS_MASTER__AUTHENTICATION, value: required}
            - {name: DFS_MASTER__REPLICAS, value: {{ quote .Values.cluster.replicas }}}
            - {name: DFS_MASTER__ENCRYPT, value: {{ quote .Values.cluster.encrypt }}}
            {{- include "dfs.settingsEnv" (list "master" $values.settings) | nindent 12 }}
          ports:
            - {name: rpc, containerPort: 7100}
            - {name: metrics, containerPort: 9700}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            - {name: data, mountPath: /var/lib/dfs}
            - {name: keys, mountPath: /etc/dfs/keys, readOnly: true}
      volumes:
        - {name: keys, secret: {secretName: {{ .Release.Name }}-keys, defaultMode: 0440}}
---
{{ include "dfs.headlessService" (append $self 7100) }}
---
{{ include "dfs.disruptionBudget" $self }}
{{- end }}
