{{/* Parts of all pods. A template with several arguments takes a list that begins with the root. */}}

{{/* ROOT COMPONENT. They hold no version, so that only a real change restarts a pod. */}}
{{- define "dfs.labels" -}}
app.kubernetes.io/name: dfs
app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}
app.kubernetes.io/component: {{ last . }}
{{- end }}

{{/* ROOT COMPONENT */}}
{{- define "dfs.metadata" -}}
name: {{ (first .).Release.Name }}-{{ last . }}
namespace: {{ (first .).Release.Namespace | quote }}
labels: {{- include "dfs.labels" . | nindent 2 }}
{{- end }}

{{/* ROOT VALUES-OF-THE-COMPONENT */}}
{{- define "dfs.pod" -}}
enableServiceLinks: false
{{- range $key, $value := pick (last .) "nodeSelector" "tolerations" "priorityClassName" }}
{{- if $value }}
{{ $key }}: {{ toJson $value }}
{{- end }}
{{- end }}
{{- with (first .).Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- end }}

{{- define "dfs.image" -}}
{{- $tag := include "dfs.text" (.Values.image.tag | default .Chart.AppVersion) -}}
image: "{{ .Values.image.repository }}:{{ $tag }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* Helm would print a large number with an exponent. */}}
{{- define "dfs.text" -}}
{{ kindIs "string" . | ternary . (toJson .) }}
{{- end }}

{{- define "dfs.unprivilegedPod" -}}
securityContext:
  runAsNonRoot: true
  runAsUser: 7100
  runAsGroup: 7100
  fsGroup: 7100
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "dfs.unprivilegedContainer" -}}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
{{- end }}

{{/* ROOT HOLDER. The image's entry point copies the credential to `identity`, where it can be renewed. */}}
{{- define "dfs.credentialVolumes" -}}
{{- $own := printf "%s-%s" (first .).Release.Name (last .) -}}
- name: secret
  secret:
    secretName: {{ get (first .).Values.existing (print (last .) "Secret") | default $own | quote }}
    items: [{key: credential, path: credential}]
    defaultMode: 0440
- name: identity
  emptyDir: {medium: Memory}
{{- end }}

{{- define "dfs.credentialMounts" -}}
- {name: secret, mountPath: /etc/dfs/secret, readOnly: true}
- {name: identity, mountPath: /etc/dfs/identity}
{{- end }}

{{- define "dfs.clientEnv" -}}
- {name: DFS_CREDENTIAL, value: /etc/dfs/identity/credential}
{{- with .Values.existing.masters }}
- {name: DFS_MASTERS, value: {{ join "," . | quote }}}
{{- end }}
{{- end }}

{{/* ROOT COMPONENT. A service account, bound to the Role of its name. */}}
{{- define "dfs.account" -}}
{{- $release := (first .).Release -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" . | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{- include "dfs.metadata" . | nindent 2 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $release.Name }}-{{ last . }}}
subjects:
  - {kind: ServiceAccount, name: {{ $release.Name }}-{{ last . }}, namespace: {{ quote $release.Namespace }}}
{{- end }}
