{{- $self := list . "controller" }}
{{- $ports := dict "provisioner" 9801 "resizer" 9802 }}
{{- if include "dfs.hasSnapshots" . }}
{{- $_ := set $ports "snapshotter" 9803 }}
{{- end }}
apiVersion: apps/v1
kind: Deployment
metadata:
  {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  # A directory has one controller. Mounted volumes do not need it.
  replicas: 1
  strategy: {type: Recreate}
  selector:
    matchLabels: {{- include "dfs.labels" $self | nindent 6 }}
  template:
    metadata:
      labels: {{- include "dfs.labels" $self | nindent 8 }}
      annotations: {kubectl.kubernetes.io/default-container: controller}
    spec:
      {{- include "dfs.pod" (list . .Values.controller) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      serviceAccountName: {{ .Release.Name }}-controller
      containers:
        - name: controller
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          {{- include "dfs.driverProbes" . | nindent 10 }}
          args:
            - dfs-csi
            - --role=controller
            - --endpoint=unix:///csi/csi.sock
            - --driver-name={{ .Values.driver.name }}
            - {{ print "--directory=" .Values.driver.directory | quote }}
          env: {{- include "dfs.clientEnv" . | nindent 12 }}
          resources: {{ toJson .Values.controller.resources }}
          volumeMounts:
            {{- include "dfs.credentialMounts" . | nindent 12 }}
            - {name: socket, mountPath: /csi}
            - {name: tmp, mountPath: /tmp}
        {{- range $name, $port := $ports }}
        - {{ include "dfs.sidecar" (list $ $name) | indent 10 | trim }}
          args:
            - --csi-address=/csi/csi.sock
            - --timeout=120s
            - --http-endpoint=:{{ $port }}
            # The former pod may still run, on a node that is cut off.
            - --leader-election
            {{- if eq $name "resizer" }}
            # Volumes grow while they are in use, so it need not watch pods.
            - --handle-volume-inuse-error=false
            {{- end }}
          ports: [{name: {{ $name }}, containerPort: {{ $port }}}]
          volumeMounts: [{name: socket, mountPath: /csi}]
        {{- end }}
        - {{ include "dfs.livenessSidecar" . | indent 10 | trim }}
      volumes:
        {{- include "dfs.credentialVolumes" (list . "admin") | nindent 8 }}
        - {name: socket, emptyDir: {}}
        - {name: tmp, emptyDir: {medium: Memory}}
