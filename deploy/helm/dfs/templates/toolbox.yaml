{{- if .Values.toolbox.enabled }}
{{- $self := list . "toolbox" }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "dfs.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
    spec:
      {{- include "dfs.pod" (list . (omit .Values.controller "priorityClassName")) | nindent 6 }}
      automountServiceAccountToken: false
      # The file commands of `dfs` act as the user who runs them, and only root may enter the volumes.
      securityContext: {runAsUser: 0, runAsGroup: 0, seccompProfile: {type: RuntimeDefault}}
      terminationGracePeriodSeconds: 1
      containers:
        - name: toolbox
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          args: [sleep, 365d]
          workingDir: /tmp
          env:
            {{- include "dfs.clientEnv" . | nindent 12 }}
            - {name: HOME, value: /tmp}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            {{- include "dfs.credentialMounts" . | nindent 12 }}
            - {name: tmp, mountPath: /tmp}
      volumes:
        {{- include "dfs.credentialVolumes" (list . "admin") | nindent 8 }}
        - {name: tmp, emptyDir: {medium: Memory}}
{{- end }}
