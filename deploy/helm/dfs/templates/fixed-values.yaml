{{- /* The values that stored data depends on. Like that data, they outlast the release. */}}
{{- $fixed := dict "driver.name" .Values.driver.name "driver.directory" .Values.driver.directory }}
{{- if .Values.cluster.enabled }}
  {{- $_ := set $fixed "cluster.masters.count" (toString .Values.cluster.masters.count) }}
  {{- $_ := set $fixed "cluster.domain" .Values.cluster.domain }}
{{- end }}

{{- $name := print .Release.Name "-fixed-values" }}
{{- range $key, $installed := (lookup "v1" "ConfigMap" .Release.Namespace $name).data }}
  {{- if not (hasKey $fixed $key) }}
    {{- $_ := set $fixed $key $installed }}
  {{- else if ne $installed (get $fixed $key) }}
    {{- $remedy := print "to start without the old data, also delete the ConfigMap " $name }}
    {{- fail (printf "%s cannot change from %s; %s" $key $installed $remedy) }}
  {{- end }}
{{- end }}
apiVersion: v1
kind: ConfigMap
metadata:
  {{- include "dfs.metadata" (list . "fixed-values") | nindent 2 }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- toYaml $fixed | nindent 2 }}
