{{- $self := list . "node" }}
{{- $socketDir := printf "%s/plugins/%s" .Values.driver.kubeletDir .Values.driver.name }}
apiVersion: apps/v1
kind: DaemonSet
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  selector:
    matchLabels: {{- include "dfs.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: plugin}
    spec:
      {{- include "dfs.pod" (list . .Values.node) | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-node
      securityContext: {runAsUser: 0, runAsGroup: 0}
      containers:
        - name: plugin
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.driverProbes" . | nindent 10 }}
          securityContext: {privileged: true, readOnlyRootFilesystem: true}
          args:
            - dfs-csi
            - --role=node
            - --use-mounter
            - --endpoint=unix:///csi/csi.sock
            - --driver-name={{ .Values.driver.name }}
            - --node-id=$(NODE_NAME)
          env:
            {{- include "dfs.clientEnv" . | nindent 12 }}
            - {name: NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
          resources: {{ toJson .Values.node.resources }}
          volumeMounts:
            {{- include "dfs.credentialMounts" . | nindent 12 }}
            {{- include "dfs.hostMounts" . | nindent 12 }}
            - {name: socket, mountPath: /csi}
        - {{ include "dfs.sidecar" (list . "registrar") | indent 10 | trim }}
          args:
            - --csi-address=/csi/csi.sock
            - "--kubelet-registration-path={{ $socketDir }}/csi.sock"
          volumeMounts:
            - {name: socket, mountPath: /csi}
            - {name: registration, mountPath: /registration}
        - {{ include "dfs.livenessSidecar" . | indent 10 | trim }}
      volumes:
        {{- include "dfs.credentialVolumes" $self | nindent 8 }}
        {{- include "dfs.hostVolumes" . | nindent 8 }}
        - name: socket
          hostPath: {path: {{ quote $socketDir }}, type: DirectoryOrCreate}
        - name: registration
          hostPath: {path: "{{ .Values.driver.kubeletDir }}/plugins_registry", type: Directory}
