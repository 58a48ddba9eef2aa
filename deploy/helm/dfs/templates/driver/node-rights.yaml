{{- /* The plugin reads `csi.readOnly` of each volume that it publishes: kubelet does not pass that on. */}}
{{- $self := list . "node" }}
apiVersion: v1
kind: ServiceAccount
metadata: {{- include "dfs.metadata" $self | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata:
  name: {{ .Values.driver.name }}-node
  labels: {{- include "dfs.labels" $self | nindent 4 }}
rules:
  - {apiGroups: [""], resources: [persistentvolumes], verbs: [get]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata:
  name: {{ .Values.driver.name }}-node
  labels: {{- include "dfs.labels" $self | nindent 4 }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: {{ .Values.driver.name }}-node}
subjects:
  - {kind: ServiceAccount, name: {{ .Release.Name }}-node, namespace: {{ quote .Release.Namespace }}}
