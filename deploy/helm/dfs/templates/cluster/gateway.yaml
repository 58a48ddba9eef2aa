{{- if and .Values.cluster.enabled .Values.cluster.gateway.count }}
{{- $self := list . "gateway" }}
{{- $values := .Values.cluster.gateway }}
{{- $ports := dict "console" 7300 "s3" 7301 "webdav" 7302 }}
{{- $tlsSecret := $values.tlsSecret | default (print .Release.Name "-gateway-tls") }}
apiVersion: apps/v1
kind: Deployment
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  replicas: {{ $values.count }}
  selector:
    matchLabels: {{- include "dfs.labels" $self | nindent 6 }}
  template:
    metadata: {{- include "dfs.serverMetadata" $self | nindent 6 }}
    spec:
      {{- include "dfs.pod" (list . $values) | nindent 6 }}
      {{- include "dfs.unprivilegedPod" . | nindent 6 }}
      {{- include "dfs.antiAffinity" $self | nindent 6 }}
      automountServiceAccountToken: false
      containers:
        - name: gateway
          {{- include "dfs.image" . | nindent 10 }}
          {{- include "dfs.unprivilegedContainer" . | nindent 10 }}
          {{- include "dfs.serverProbes" . | nindent 10 }}
          args: [dfs-gateway]
          # It accepts connections until the Service has dropped it.
          lifecycle: {preStop: {sleep: {seconds: 5}}}
          env:
            - {name: DFS_GATEWAY__CREDENTIAL, value: /etc/dfs/identity/credential}
            {{- range $name, $port := $ports }}
            - {name: DFS_GATEWAY__{{ upper $name }}, value: "0.0.0.0:{{ $port }}"}
            {{- end }}
            {{- if $values.plainHttp }}
            - {name: DFS_GATEWAY__PLAIN_HTTP, value: "true"}
            {{- else }}
            - {name: DFS_GATEWAY__TLS_CERTIFICATE, value: /etc/dfs/tls/tls.crt}
            - {name: DFS_GATEWAY__TLS_KEY, value: /etc/dfs/tls/tls.key}
            {{- end }}
            {{- include "dfs.settingsEnv" (list "gateway" $values.settings) | nindent 12 }}
          ports:
            {{- range $name, $port := $ports }}
            - {name: {{ $name }}, containerPort: {{ $port }}}
            {{- end }}
            - {name: metrics, containerPort: 9700}
          resources: {{ toJson $values.resources }}
          volumeMounts:
            {{- include "dfs.credentialMounts" . | nindent 12 }}
            {{- if not $values.plainHttp }}
            - {name: tls, mountPath: /etc/dfs/tls, readOnly: true}
            {{- end }}
      volumes:
        {{- include "dfs.credentialVolumes" $self | nindent 8 }}
        {{- if not $values.plainHttp }}
        - {name: tls, secret: {secretName: {{ quote $tlsSecret }}, defaultMode: 0440}}
        {{- end }}
---
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
spec:
  type: {{ $values.serviceType }}
  {{- if gt (int $values.count) 1 }}
  # Each gateway has its own WebDAV locks.
  sessionAffinity: ClientIP
  {{- end }}
  selector: {{- include "dfs.labels" $self | nindent 4 }}
  ports:
    {{- range $name, $port := $ports }}
    - {name: {{ $name }}, port: {{ $port }}}
    {{- end }}
---
{{ include "dfs.disruptionBudget" $self }}
{{- end }}
