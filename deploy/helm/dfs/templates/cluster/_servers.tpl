{{/* Parts of masters, chunk daemons and gateways. */}}

{{- define "dfs.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.cluster.domain }}
{{- end }}

{{/* Not empty if the set-up Job creates the gateway's certificate. */}}
{{- define "dfs.issuesCertificate" -}}
{{- with .Values.cluster.gateway }}{{ if and .count (not .tlsSecret) (not .plainHttp) }}true{{ end }}{{ end }}
{{- end }}

{{/* ROOT COMPONENT NUMBER. A server keeps this name when its pod gets another address. */}}
{{- define "dfs.host" -}}
{{- $set := printf "%s-%s" (first .).Release.Name (index . 1) -}}
{{ $set }}-{{ last . }}.{{ $set }}.{{ include "dfs.domain" (first .) }}
{{- end }}

{{- define "dfs.masters" -}}
{{- range $index := until (int .Values.cluster.masters.count) }}
{{- if $index }},{{ end }}{{ include "dfs.host" (list $ "master" (add1 $index)) }}:7100
{{- end }}
{{- end }}

{{/* ROOT ID */}}
{{- define "dfs.memberEnv" -}}
{{- $peers := list }}
{{- range $index, $address := include "dfs.masters" (first .) | splitList "," }}
{{- $peers = append $peers (printf "{id = %d, address = %q}" (add1 $index) $address) }}
{{- end -}}
- {name: DFS_MASTER__ID, value: {{ last . | quote }}}
- {name: DFS_MASTER__ADVERTISE, value: "{{ include "dfs.host" (list (first .) "master" (last .)) }}:7100"}
- {name: DFS_MASTER__PEERS, value: '[{{ join ", " $peers }}]'}
{{- end }}

{{/* PROGRAM SETTINGS. As variables they belong to the pod's revision, and change one server at a time. */}}
{{- define "dfs.settingsEnv" -}}
{{- $program := first . }}
{{- $own := list "id" "listen" "advertise" "data" "peers" "masters" "host" "bootstrap" "join" }}
{{- $own = concat $own (list "authentication" "credential" "cluster_key_file" "wrapping_key_file") }}
{{- $own = concat $own (list "replicas" "encrypt" "plain_http") }}
{{- $own = concat $own (list "console" "s3" "webdav" "tls_certificate" "tls_key" "telemetry.metrics") -}}
- {name: DFS_METRICS, value: "0.0.0.0:9700"}
{{- range $key, $value := last . }}
{{- if has $key $own }}
{{- fail (printf "the chart decides the setting %s: remove it from the %s's settings" $key $program) }}
{{- end }}
- name: DFS_{{ upper $program }}__{{ upper $key | replace "." "__" }}
  value: {{ include "dfs.text" $value | quote }}
{{- end }}
{{- end }}

{{/* Only readiness depends on a leader. A start may take a day: a master may have to rebuild its state. */}}
{{- define "dfs.serverProbes" -}}
startupProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 2
  failureThreshold: 43200
livenessProbe:
  httpGet: {path: /healthz, port: metrics}
  periodSeconds: 20
  timeoutSeconds: 15
  failureThreshold: 6
readinessProbe:
  httpGet: {path: /readyz, port: metrics}
  periodSeconds: 3
  timeoutSeconds: 5
  failureThreshold: 5
{{- end }}

{{/* ROOT COMPONENT */}}
{{- define "dfs.serverMetadata" -}}
labels: {{- include "dfs.labels" . | nindent 2 }}
annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9700"}
{{- end }}

{{/* ROOT COMPONENT. A gateway's successor starts beside it, so gateways only prefer other nodes. */}}
{{- define "dfs.antiAffinity" -}}
{{- $selector := dict "matchLabels" (include "dfs.labels" . | fromYaml) -}}
affinity:
  podAntiAffinity:
    {{- if and (eq (first .).Values.cluster.antiAffinity "required") (ne (last .) "gateway") }}
    requiredDuringSchedulingIgnoredDuringExecution:
      - {topologyKey: kubernetes.io/hostname, labelSelector: {{ toJson $selector }}}
    {{- end }}
    preferredDuringSchedulingIgnoredDuringExecution:
      {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
      - weight: 100
        podAffinityTerm: {topologyKey: {{ . }}, labelSelector: {{ toJson $selector }}}
      {{- end }}
{{- end }}

{{/* ROOT COMPONENT */}}
{{- define "dfs.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {{- include "dfs.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "dfs.labels" . | nindent 6 }}
{{- end }}

{{/* ROOT COMPONENT PORT */}}
{{- define "dfs.headlessService" -}}
apiVersion: v1
kind: Service
metadata: {{- include "dfs.metadata" (initial .) | nindent 2 }}
spec:
  clusterIP: None
  # Servers must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {{- include "dfs.labels" (initial .) | nindent 4 }}
  ports: [{name: rpc, port: {{ last . }}}]
{{- end }}

{{/* ROOT COMPONENT VALUES-OF-THE-COMPONENT. All of a StatefulSet but its pod. */}}
{{- define "dfs.statefulSet" -}}
replicas: {{ (last .).count }}
ordinals: {start: 1}
serviceName: {{ (first .).Release.Name }}-{{ index . 1 }}
podManagementPolicy: Parallel
# The Job in roll.yaml replaces the pods.
updateStrategy: {type: OnDelete}
persistentVolumeClaimRetentionPolicy: {whenDeleted: Retain, whenScaled: Retain}
selector:
  matchLabels: {{- include "dfs.labels" (initial .) | nindent 4 }}
volumeClaimTemplates:
  - metadata: {name: data}
    spec:
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ (last .).storage.size }}}}
      {{- with (last .).storage.className }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}
