{{- if .Values.metrics.podMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  {{- include "dfs.metadata" (list . "metrics") | nindent 2 }}
    {{- range $key, $value := .Values.metrics.labels }}
    {{ $key }}: {{ quote $value }}
    {{- end }}
spec:
  selector:
    matchLabels:
      app.kubernetes.io/name: dfs
      app.kubernetes.io/instance: {{ quote .Release.Name }}
  podMetricsEndpoints:
    # The alert rules expect one job for each cluster, whose name begins with dfs.
    - port: metrics
      relabelings:
        - {targetLabel: job, replacement: dfs-{{ .Release.Namespace }}-{{ .Release.Name }}}
        - {targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_name]}
    {{- range list "provisioner" "resizer" "snapshotter" }}
    - port: {{ . }}
      relabelings:
        - {targetLabel: job, replacement: csi-{{ $.Release.Namespace }}-{{ $.Release.Name }}}
    {{- end }}
{{- end }}
