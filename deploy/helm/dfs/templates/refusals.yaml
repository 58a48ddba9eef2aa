{{- /* The rules that involve several values. values.schema.json has the others. */}}
{{- $cluster := .Values.cluster }}
{{- $existing := .Values.existing }}
{{- $class := .Values.storageClass }}

{{- if not (regexMatch "^[a-z][a-z0-9-]{0,39}$" .Release.Name) }}
  {{- fail "the release's name must begin with a letter, and have at most 40 characters and no dot" }}
{{- end }}

{{- if not $cluster.enabled }}
  {{- if not (and $existing.adminSecret $existing.nodeSecret) }}
    {{- fail "set cluster.enabled=true for a new cluster, or existing.adminSecret and existing.nodeSecret" }}
  {{- end }}
  {{- if eq $existing.adminSecret $existing.nodeSecret }}
    {{- fail "existing.nodeSecret must not be the admin's Secret" }}
  {{- end }}
{{- else }}
  {{- if or $existing.adminSecret $existing.nodeSecret $existing.masters }}
    {{- fail "set either cluster.enabled or existing, not both" }}
  {{- end }}
  {{- if gt (int $cluster.replicas) (int $cluster.chunkds.count) }}
    {{- fail "cluster.replicas must not exceed cluster.chunkds.count" }}
  {{- end }}
  {{- if ne (dir .Values.driver.directory) "/" }}
    {{- fail "with cluster.enabled, driver.directory must be directly below /" }}
  {{- end }}
  {{- if and (ne $cluster.gateway.serviceType "ClusterIP") (not $cluster.gateway.tlsSecret) }}
    {{- fail "a gateway that is reachable from outside needs cluster.gateway.tlsSecret" }}
  {{- end }}
  {{- if and $cluster.gateway.plainHttp $cluster.gateway.tlsSecret }}
    {{- fail "set either cluster.gateway.plainHttp or cluster.gateway.tlsSecret, not both" }}
  {{- end }}

  {{- range $servers := list "masters" "chunkds" }}
    {{- $name := (get $cluster $servers).storage.className }}
    {{- if and $class.create (or (eq $name $class.name) (and $class.default (not $name))) }}
      {{- fail (printf "dfs cannot store itself: change cluster.%s.storage.className" $servers) }}
    {{- end }}
  {{- end }}
{{- end }}
